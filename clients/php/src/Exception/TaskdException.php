<?php

declare(strict_types=1);

namespace Taskd\Exception;

use RuntimeException;

/**
 * The base class of the errors that come from taskd.
 */
class TaskdException extends RuntimeException
{
}
