<?php

declare(strict_types=1);

namespace Taskd;

use JsonException;
use Taskd\Exception\TaskFailedException;
use Taskd\Exception\TaskdException;
use Taskd\Internal\Json;

/**
 * The state of a task, and its outcome if it has finished.
 */
final class Result
{
    private const FINAL_STATES = ['succeeded', 'failed', 'timed_out', 'cancelled', 'expired'];

    /**
     * @param string $state For example queued, running, succeeded, failed, timed_out, cancelled or expired.
     * @param array{type: string, message: string, traceback: string}|null $error Why the last attempt failed.
     * @param string $reason Why the task is in this state, for example that an upstream task failed.
     * @param list<string> $warnings
     * @param string|null $retriedAs The ID of the new task, after `taskd retry`.
     * @param bool $isHidden The task belongs to another user, and the caller may see only its state.
     * @param string $json A JSON object whose member `result` is the value. It is decoded on demand, so that a value
     *     that PHP cannot represent affects only its own task.
     */
    private function __construct(
        public readonly string $id,
        public readonly string $name,
        public readonly string $state,
        public readonly ?array $error,
        public readonly string $reason,
        public readonly array $warnings,
        public readonly ?string $retriedAs,
        public readonly bool $isHidden,
        private readonly string $json,
    ) {
    }

    /**
     * A successful result, for unit tests.
     *
     * @throws JsonException
     */
    public static function of(mixed $value): self
    {
        return new self('', '', 'succeeded', null, '', [], null, false, Json::encode(['result' => $value]));
    }

    /**
     * Parse a TaskResult of the HTTP API.
     *
     * @internal
     * @throws JsonException
     */
    public static function fromJson(string $json): self
    {
        return self::fromFields(Json::decodeEnvelope($json), $json);
    }

    /**
     * Like fromJson(), for a caller that has already decoded the JSON.
     *
     * @internal
     * @param array<string, mixed> $fields
     */
    public static function fromFields(array $fields, string $json): self
    {
        return new self(
            $fields['id'],
            $fields['name'],
            $fields['state'],
            $fields['error'],
            $fields['reason'],
            $fields['warnings'],
            $fields['retried_as'],
            $fields['hidden'] ?? false,
            $json,
        );
    }

    public function isFinished(): bool
    {
        return in_array($this->state, self::FINAL_STATES, strict: true);
    }

    public function isSuccessful(): bool
    {
        return $this->state === 'succeeded';
    }

    /**
     * The value that the task returned.
     *
     * @throws TaskFailedException The task finished unsuccessfully.
     * @throws TaskdException The task has not finished, or its value is hidden from the caller.
     * @throws JsonException PHP cannot represent the value, such as an integer of more than 64 bits.
     */
    public function value(): mixed
    {
        if (!$this->isFinished()) {
            throw new TaskdException("Task $this->id has not finished: it is $this->state.");
        }
        if (!$this->isSuccessful()) {
            throw new TaskFailedException($this);
        }
        if ($this->isHidden) {
            throw new TaskdException("Task $this->id belongs to another user, so its value is hidden.");
        }
        return Json::decode($this->json)['result'];
    }
}
