<?php

declare(strict_types=1);

namespace Taskd\Exception;

/**
 * taskd responded with an error.
 */
final class ApiException extends TaskdException
{
    /**
     * @param int $status The HTTP status.
     * @param string $errorCode A stable identifier such as "invalid" or "forbidden".
     * @param string|null $field The part of the request that is wrong, such as "[0].timeout".
     */
    public function __construct(
        string $message,
        public readonly int $status,
        public readonly string $errorCode = '',
        public readonly ?string $field = null,
    ) {
        parent::__construct($message, $status);
    }

    /**
     * @internal
     */
    public static function fromResponse(int $status, string $body): self
    {
        $error = json_decode($body, associative: true)['error'] ?? null;
        if (!isset($error['code'], $error['message'])) {
            return new self("Unexpected response with the status $status: " . substr($body, 0, 200), $status);
        }
        $message = isset($error['field']) ? "{$error['field']}: {$error['message']}" : $error['message'];
        if (isset($error['advice'])) {
            $message .= "; {$error['advice']}";
        }
        return new self($message, $status, $error['code'], $error['field'] ?? null);
    }
}
