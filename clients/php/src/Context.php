<?php

declare(strict_types=1);

namespace Taskd;

use Closure;
use LogicException;
use Taskd\Exception\TaskdException;

/**
 * The metadata of the call that is running.
 */
final class Context
{
    private static ?self $current = null;

    public readonly string $idempotencyKey;

    /**
     * The server creates the context of each call. In a unit test, create your own and use run().
     *
     * @param string $taskId The same in all attempts. `taskd retry` creates a task with a new ID.
     * @param int $attempt From 1. It can skip numbers.
     * @param string $fence A fencing token, different in each attempt.
     * @param string $owner The user who submitted the task.
     * @param float|null $timeout The time limit of this attempt in seconds; null for none.
     * @param array<string, string> $traceContext The W3C headers traceparent and tracestate, if the task has them.
     * @param list<Result>|(Closure(): list<Result>) $upstream The tasks in `after`, or a function that fetches them.
     * @param string|null $idempotencyKey Deduplicate by this. It is the same in all attempts, and also after
     *     `taskd retry` of a task that has not succeeded. Null: the task's ID.
     * @param list<string> $serviceTypes All task types of the service that runs this call.
     */
    public function __construct(
        public readonly string $taskId = '',
        public readonly string $type = '',
        public readonly int $attempt = 1,
        public readonly string $fence = '',
        public readonly string $owner = '',
        public readonly ?float $timeout = null,
        public readonly array $traceContext = [],
        private array|Closure $upstream = [],
        ?string $idempotencyKey = null,
        private readonly array $serviceTypes = [],
    ) {
        $this->idempotencyKey = $idempotencyKey ?? $taskId;
    }

    /**
     * @throws LogicException No task is running.
     */
    public static function current(): self
    {
        return self::$current ?? throw new LogicException('No task is running. In a test, use Context::run().');
    }

    /**
     * The task types of the service whose call is running. Empty outside a call.
     *
     * @internal
     * @return list<string>
     */
    public static function currentServiceTypes(): array
    {
        return self::$current?->serviceTypes ?? [];
    }

    /**
     * Call a function with this context as the current one.
     *
     * @template T
     * @param callable(): T $function
     * @return T
     */
    public function run(callable $function): mixed
    {
        $previous = self::$current;
        self::$current = $this;
        try {
            return $function();
        } finally {
            self::$current = $previous;
        }
    }

    /**
     * The outcomes of the tasks that this one waited for, in the order of `after`. A job array contributes each of its
     * tasks. The first call fetches them from the local daemon.
     *
     * @return list<Result>
     * @throws TaskdException
     */
    public function upstream(): array
    {
        if ($this->upstream instanceof Closure) {
            $this->upstream = ($this->upstream)();
        }
        return $this->upstream;
    }

    /**
     * The value that the previous step of a chain returned.
     *
     * @throws LogicException This task does not have exactly one upstream task.
     * @throws TaskdException The upstream task has not succeeded, or cannot be read.
     */
    public function upstreamValue(): mixed
    {
        $upstream = $this->upstream();
        if (count($upstream) !== 1) {
            throw new LogicException('Expected one upstream task, but this task has ' . count($upstream) . '.');
        }
        return $upstream[0]->value();
    }
}
