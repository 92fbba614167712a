<?php

declare(strict_types=1);

namespace Taskd\Internal;

use Taskd\Connection;
use Taskd\Exception\ApiException;
use Taskd\Exception\DeadlockException;
use Taskd\Exception\TaskdException;

/**
 * Keeps a job from waiting for its own service. Enough such jobs occupy all of the service's processes, and then none
 * of the tasks that they wait for can start.
 *
 * @internal
 */
final class DeadlockCheck
{
    /**
     * @param list<string> $ids The tasks that the job is about to wait for.
     * @param list<string> $ownTypes
     * @throws DeadlockException One of them, or a task that it is waiting for, is unfinished and has one of the types.
     * @throws TaskdException
     */
    public static function run(Connection $connection, array $ids, array $ownTypes): void
    {
        $seen = [];
        while ($ids) {
            $id = array_pop($ids);
            $task = isset($seen[$id]) ? null : self::fetch($connection, $id);
            $seen[$id] = true;
            if ($task === null || $task['finished'] !== null) {
                continue;
            }
            if (in_array($task['type'], $ownTypes, strict: true)) {
                throw new DeadlockException(
                    "A job cannot wait for task $id ({$task['type']}), which needs a free process of the same service."
                    . ' Move the remaining work into a task that runs after it, with submitChain() or `after`.'
                );
            }
            array_push($ids, ...str_replace(['any:', 'failed:'], '', $task['after']));
        }
    }

    /**
     * @return array<string, mixed>|null Null for an upstream task that was purged, or that this user may not read.
     */
    private static function fetch(Connection $connection, string $id): ?array
    {
        try {
            return $connection->json('GET', '/v1/tasks/' . rawurlencode($id));
        } catch (ApiException $error) {
            return in_array($error->status, [403, 404], strict: true) ? null : throw $error;
        }
    }
}
