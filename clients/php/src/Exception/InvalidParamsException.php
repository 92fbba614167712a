<?php

declare(strict_types=1);

namespace Taskd\Exception;

use InvalidArgumentException;

/**
 * Thrown by a task whose input is invalid. The response is a 422, so the task fails without a retry.
 */
class InvalidParamsException extends InvalidArgumentException
{
}
