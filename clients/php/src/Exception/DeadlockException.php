<?php

declare(strict_types=1);

namespace Taskd\Exception;

use LogicException;

/**
 * A job tried to wait for a task of its own service. Unless it is caught, the job fails without a retry, which would
 * only submit that task again.
 */
final class DeadlockException extends LogicException
{
}
