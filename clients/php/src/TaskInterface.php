<?php

declare(strict_types=1);

namespace Taskd;

use Taskd\Exception\InvalidParamsException;

/**
 * The implementation of one task type. Delivery is at least once, so execute() should be idempotent.
 */
interface TaskInterface
{
    /**
     * Run one attempt. Context::current() has the task's ID and the results of its upstream tasks.
     *
     * Any exception, fatal error or exit() fails the attempt, and taskd retries it if the task has retries left.
     *
     * @param array<mixed> $params The params of the submission.
     * @return mixed The task's result: a JSON value of at most 1 MiB.
     * @throws InvalidParamsException To fail the task without a retry.
     */
    public function execute(array $params): mixed;
}
