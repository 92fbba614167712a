<?php

declare(strict_types=1);

namespace Taskd\Exception;

use Taskd\Result;

/**
 * A wait timed out. The tasks continue.
 */
final class WaitTimeoutException extends TaskdException
{
    /**
     * @param non-empty-list<string> $pending The IDs of the unfinished tasks.
     * @param array<string, Result> $finished The results so far, by ID.
     */
    public function __construct(public readonly array $pending, public readonly array $finished)
    {
        $others = count($pending) > 1 ? ' and ' . (count($pending) - 1) . ' more' : '';
        parent::__construct("Timed out waiting for task $pending[0]$others.");
    }
}
