<?php

declare(strict_types=1);

namespace Taskd;

/**
 * One task to submit. Durations are seconds, or text such as "1h30m". An option that is null is not sent, so the
 * service's declaration or taskd's default applies.
 */
final class Submission
{
    /**
     * @param array<mixed> $params A JSON value of at most 1 MiB.
     * @param int|null $priority Higher runs first, among the tasks of one user.
     * @param float|string|null $delay Start no earlier than this long after the tasks in `after` have finished, such as
     *     the previous step of a chain. Without them, it counts from the submission.
     * @param float|string|null $deadline Expire unless started within this time after the submission.
     * @param float|string|null $timeout Per attempt; 0 for none.
     * @param array{initial?: float|string, factor?: float, max?: float|string, jitter?: float}|null $backoff
     * @param 'retry'|'fail'|null $onLost What happens if the task's worker is lost during the call.
     * @param list<string> $after The IDs of tasks that must succeed first. "any:ID" also accepts a failure, and
     *     "failed:ID" requires one. In a batch, "@name" refers to an earlier task.
     * @param array<string, string> $labels
     * @param list<string> $limits Concurrency limits such as "smtp:5".
     * @param list<string> $constraints Conditions on the worker's labels, such as "node=web1".
     */
    public function __construct(
        public readonly string $type,
        public readonly array $params = [],
        public readonly ?string $name = null,
        public readonly ?int $priority = null,
        public readonly ?string $queue = null,
        public readonly float|string|null $delay = null,
        public readonly float|string|null $deadline = null,
        public readonly float|string|null $timeout = null,
        public readonly ?int $retries = null,
        public readonly ?array $backoff = null,
        public readonly ?string $onLost = null,
        public readonly array $after = [],
        public readonly array $labels = [],
        public readonly array $limits = [],
        public readonly array $constraints = [],
    ) {
    }

    /**
     * The fields of a Submission in the HTTP API.
     *
     * @internal
     * @return array<string, mixed>
     */
    public function fields(): array
    {
        $fields = [
            'type' => $this->type,
            'params' => $this->params,
            'name' => $this->name,
            'priority' => $this->priority,
            'queue' => $this->queue,
            'delay' => $this->delay,
            'deadline' => $this->deadline,
            'timeout' => $this->timeout,
            'retries' => $this->retries,
            'backoff' => $this->backoff,
            'on_lost' => $this->onLost,
            'after' => array_values($this->after),
            'labels' => $this->labels ? (object) $this->labels : null,
            'limits' => array_values($this->limits),
            'constraints' => array_values($this->constraints),
        ];
        return array_filter($fields, static fn (mixed $value): bool => $value !== null && $value !== []);
    }
}
