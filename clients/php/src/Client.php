<?php

declare(strict_types=1);

namespace Taskd;

use InvalidArgumentException;
use JsonException;
use Taskd\Exception\ApiException;
use Taskd\Exception\DeadlockException;
use Taskd\Exception\TaskdException;
use Taskd\Exception\UnavailableException;
use Taskd\Exception\WaitTimeoutException;
use Taskd\Internal\DeadlockCheck;
use Taskd\Internal\Json;

/**
 * Submits tasks, waits for them and cancels them. Every request is idempotent, and is retried across a failover.
 *
 * Methods accept only complete task IDs. The API also resolves abbreviations and "last", which would let a visitor of a
 * web application reach other visitors' tasks.
 */
final class Client
{
    private const WAIT_STEP_SECONDS = 10.0; // A daemon that hangs is noticed after one step.

    public function __construct(private readonly Connection $connection = new Connection())
    {
    }

    /**
     * Submit a task, and return its ID once it is stored durably. taskd's warnings go to PHP's error log.
     *
     * @param string|null $idempotencyKey For one day, a submission with the same key returns the same task. Use it if
     *     your own code may repeat the call; the client's retries are safe without it. Rarely, a failover
     *     defeats a key: see the guide.
     * @param int|null $existing Set to the number of tasks that already existed under the key; 0 without a key. This
     *     includes tasks that this call created, if their response was lost and the client repeated the request.
     * @throws JsonException The params are not a JSON value.
     * @throws ApiException taskd rejected the task.
     * @throws UnavailableException The task may or may not have been accepted.
     */
    public function submit(Submission $task, ?string $idempotencyKey = null, ?int &$existing = null): string
    {
        return $this->submitBatch([$task], $idempotencyKey, $existing)[0];
    }

    /**
     * Submit independent tasks in one request. Up to 2,000 are accepted atomically. Throws as submit() does.
     *
     * @param array<Submission> $tasks
     * @return list<string> The IDs, in the order of the tasks.
     */
    public function submitBatch(array $tasks, ?string $idempotencyKey = null, ?int &$existing = null): array
    {
        $batch = array_map(static fn (Submission $task): array => $task->fields(), array_values($tasks));
        return $this->post($batch, $idempotencyKey, $existing);
    }

    /**
     * Atomically submit tasks that run one after another. Throws as submit() does.
     *
     * The previous step is each step's first upstream task, and its only one unless the step has its own `after`. If a
     * step fails, the rest are cancelled, and `taskd retry` resumes the chain. A step's default name is its type, and
     * its `delay` counts from when the previous step finished.
     *
     * @param array<Submission> $steps
     * @return list<string> The IDs, in the order of the steps.
     */
    public function submitChain(array $steps, ?string $idempotencyKey = null, ?int &$existing = null): array
    {
        $batch = [];
        $previousName = null;
        foreach ($steps as $step) {
            $fields = $step->fields();
            if ($previousName !== null) {
                $fields['after'] = ["@$previousName", ...array_values($step->after)];
            }
            $fields['name'] = $step->name ?? $step->type;
            $previousName = $fields['name'];
            $batch[] = $fields;
        }
        return $this->post($batch, $idempotencyKey, $existing);
    }

    /**
     * The current state of a task, without waiting.
     *
     * @throws TaskdException
     */
    public function get(string $id): Result
    {
        return Result::fromJson($this->connection->request('GET', '/v1/tasks/' . self::checkId($id) . '/result'));
    }

    /**
     * Wait until a task has finished, successfully or not.
     *
     * @param float $timeout Seconds, or INF. The task continues after a timeout.
     * @throws WaitTimeoutException
     * @throws DeadlockException A job would block on a task of its own service.
     * @throws TaskdException
     */
    public function wait(string $id, float $timeout): Result
    {
        return $this->waitAll([$id], $timeout)[$id];
    }

    /**
     * Wait until up to 100,000 tasks have finished. See wait().
     *
     * @param array<string> $ids
     * @return array<string, Result> By ID, in the order of $ids.
     */
    public function waitAll(array $ids, float $timeout): array
    {
        $deadline = hrtime(true) / 1e9 + $timeout;
        $pending = array_values(array_unique(array_map(self::checkId(...), $ids)));
        $finished = [];
        $ownTypes = $timeout > 0 ? Context::currentServiceTypes() : [];
        while ($pending) {
            // A job first collects the finished tasks, so that only the others need to be checked.
            $wait = $ownTypes ? 0.0 : min(max($deadline - hrtime(true) / 1e9, 0.0), self::WAIT_STEP_SECONDS);
            $body = ['ids' => $pending, 'timeout' => $wait, 'stream' => true];
            foreach ($this->connection->lines('POST', '/v1/tasks/wait', $body, $wait) as $line) {
                $fields = Json::decodeEnvelope($line);
                if (isset($fields['state'])) { // Other lines report progress.
                    $finished[$fields['id']] = Result::fromFields($fields, $line);
                }
            }
            $pending = array_values(array_diff($pending, array_keys($finished)));
            if ($ownTypes) {
                DeadlockCheck::run($this->connection, $pending, $ownTypes);
                $ownTypes = [];
            }
            if ($pending && hrtime(true) / 1e9 >= $deadline) {
                throw new WaitTimeoutException($pending, $finished);
            }
        }
        return array_combine($ids, array_map(static fn (string $id): Result => $finished[$id], $ids));
    }

    /**
     * Cancel tasks and their dependents. Finished tasks are skipped. PHP code that is already running is not stopped.
     *
     * @throws TaskdException
     */
    public function cancel(string ...$ids): void
    {
        if ($ids) {
            $selection = ['ids' => array_map(self::checkId(...), array_values($ids))];
            $this->connection->json('POST', '/v1/tasks/cancel', $selection);
        }
    }

    /**
     * @param list<array<string, mixed>> $batch
     * @return list<string>
     */
    private function post(array $batch, ?string $idempotencyKey, ?int &$existing): array
    {
        $existing = 0;
        if ($idempotencyKey === '') {
            throw new InvalidArgumentException('The idempotency key is empty.');
        }
        if (!$batch) {
            return [];
        }
        if ($idempotencyKey !== null) {
            $accepted = $this->send('/v1/tasks?idempotency_key=' . rawurlencode($idempotencyKey), $batch);
            $existing = $accepted['existing'];
            return $accepted['ids'];
        }
        // IDs are better idempotency keys than random text. A leader derives IDs from a key and the time, so after a
        // failover it can duplicate a task that only its predecessor had stored.
        foreach (self::newIds(count($batch)) as $index => $id) {
            $batch[$index]['id'] = $id;
        }
        return $this->send('/v1/tasks', $batch)['ids'];
    }

    /**
     * @param list<array<string, mixed>> $batch
     * @return array<string, mixed> An Accepted of the HTTP API.
     */
    private function send(string $path, array $batch): array
    {
        $accepted = $this->connection->json('POST', $path, $batch);
        foreach ($accepted['warnings'] ?? [] as $warning) {
            // Frameworks turn trigger_error() into an exception, which would hide that the tasks were accepted.
            error_log("taskd: warning: $warning");
        }
        return $accepted;
    }

    /**
     * Consecutive version 7 UUIDs (RFC 9562, section 6.2, method 2), so that a batch keeps its order.
     *
     * @return list<string>
     */
    private static function newIds(int $count): array
    {
        $milliseconds = (int) (microtime(true) * 1000);
        $prefix = sprintf(
            '%08x-%04x-7%03x-%04x',
            $milliseconds >> 16,
            $milliseconds & 0xFFFF,
            random_int(0, 0xFFF),
            0x8000 | random_int(0, 0x3FFF),
        );
        $first = random_int(0, (1 << 48) - $count);
        return array_map(static fn (int $i): string => sprintf('%s-%012x', $prefix, $first + $i), range(0, $count - 1));
    }

    private static function checkId(string $id): string
    {
        if (!preg_match('/^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/D', $id)) {
            throw new InvalidArgumentException('A task ID must be a complete UUID in lower case.');
        }
        return $id;
    }
}
