<?php

declare(strict_types=1);

namespace Taskd\Internal;

use ArrayObject;
use JsonException;
use Taskd\Connection;
use Taskd\Context;
use Taskd\Exception\DeadlockException;
use Taskd\Exception\InvalidParamsException;
use Taskd\Result;
use Taskd\Service;
use Throwable;

/**
 * Handles the current HTTP request as a call from a worker.
 *
 * @internal
 */
final class Server
{
    private const MAX_RESULT_BYTES = 1 << 20; // taskd's limit

    public static function serve(string $serviceFile): void
    {
        $responder = new Responder();
        $request = $_SERVER; // The application may modify the superglobal.
        try {
            self::handle(Service::fromFile($serviceFile), $request, $responder);
        } catch (InvalidParamsException | DeadlockException $error) {
            $responder->fail(422, $error);
        } catch (Throwable $error) {
            $responder->fail(500, $error);
        }
    }

    /**
     * @param array<string, mixed> $request
     */
    private static function handle(Service $service, array $request, Responder $responder): void
    {
        if (!$service->hasPassword($request['PHP_AUTH_PW'] ?? '')) {
            $responder->reject(401, 'Unauthorized', 'Wrong or missing password. If it has changed, register again.');
            return;
        }
        $responder->markAuthenticated();
        $context = self::context($service, $request);
        if (!isset($service->tasks[$context->type])) {
            // Not a 422: during a deployment, a retry may reach an instance that has the type.
            $responder->reject(404, 'UnknownType', "The service $service->name has no task type '$context->type'.");
            return;
        }
        $params = self::params();
        $result = $context->run(static fn (): mixed => $service->createTask($context->type)->execute($params));
        try {
            $json = Json::encode($result);
            if (strlen($json) > self::MAX_RESULT_BYTES) {
                throw new JsonException('It is larger than 1 MiB; store it elsewhere, and return a reference');
            }
        } catch (JsonException $error) {
            // A retry would repeat the task's side effects, and fail in the same way.
            $responder->reject(422, 'InvalidResult', "The task's result cannot be stored. {$error->getMessage()}.");
            return;
        }
        $responder->succeed($json);
    }

    /**
     * @return array<mixed>
     */
    private static function params(): array
    {
        try {
            $params = Json::decode((string) file_get_contents('php://input'));
        } catch (JsonException $error) {
            throw new InvalidParamsException("The params cannot be decoded. {$error->getMessage()}.");
        }
        if (!is_array($params) && !$params instanceof ArrayObject) {
            throw new InvalidParamsException('The params must be a JSON object or list.');
        }
        return (array) $params;
    }

    /**
     * @param array<string, mixed> $request
     */
    private static function context(Service $service, array $request): Context
    {
        $taskId = $request['HTTP_X_TASKD_TASK_ID'] ?? '';
        return new Context(
            taskId: $taskId,
            type: rawurldecode($request['HTTP_X_TASKD_TYPE'] ?? ''),
            attempt: (int) ($request['HTTP_X_TASKD_ATTEMPT'] ?? 1),
            fence: $request['HTTP_X_TASKD_FENCE'] ?? '',
            owner: rawurldecode($request['HTTP_X_TASKD_OWNER'] ?? ''),
            timeout: (float) ($request['HTTP_X_TASKD_TIMEOUT'] ?? 0) ?: null,
            traceContext: array_filter([
                'traceparent' => $request['HTTP_TRACEPARENT'] ?? '',
                'tracestate' => $request['HTTP_TRACESTATE'] ?? '',
            ]),
            upstream: static fn (): array => self::fetchUpstream($taskId, $request['HTTP_X_TASKD_AFTER'] ?? ''),
            idempotencyKey: $request['HTTP_IDEMPOTENCY_KEY'] ?? null,
            serviceTypes: $service->types(),
        );
    }

    /**
     * @param string $after The header X-Taskd-After: IDs separated by commas, or "*" if there are too many.
     * @return list<Result>
     */
    private static function fetchUpstream(string $taskId, string $after): array
    {
        $connection = new Connection();
        $ids = array_filter(explode(',', $after));
        if ($after === '*') {
            $conditions = $connection->json('GET', '/v1/tasks/' . rawurlencode($taskId))['after'];
            $ids = array_unique(str_replace(['any:', 'failed:'], '', $conditions));
        }
        $results = [];
        foreach ($ids as $id) {
            foreach ($connection->lines('GET', '/v1/tasks/' . rawurlencode($id) . '/results') as $line) {
                $results[] = Result::fromJson($line);
            }
        }
        return $results;
    }
}
