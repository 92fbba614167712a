<?php

declare(strict_types=1);

namespace Taskd\Exception;

use Taskd\Result;

/**
 * A task failed, timed out, expired or was cancelled, so it has no value.
 */
final class TaskFailedException extends TaskdException
{
    public function __construct(public readonly Result $result)
    {
        $cause = $result->error ? "{$result->error['type']}: {$result->error['message']}" : $result->reason;
        parent::__construct("Task $result->id did not succeed ($result->state)" . ($cause === '' ? '' : ": $cause"));
    }
}
