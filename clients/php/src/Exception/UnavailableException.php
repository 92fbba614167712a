<?php

declare(strict_types=1);

namespace Taskd\Exception;

/**
 * taskd stayed unreachable, leaderless or overloaded through all retries. The request may still have taken effect.
 */
final class UnavailableException extends TaskdException
{
}
