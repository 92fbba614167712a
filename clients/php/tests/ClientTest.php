<?php

declare(strict_types=1);

namespace Taskd\Tests;

use InvalidArgumentException;
use JsonException;
use PHPUnit\Framework\TestCase;
use Taskd\Client;
use Taskd\Connection;
use Taskd\Exception\ApiException;
use Taskd\Exception\UnavailableException;
use Taskd\Submission;
use Taskd\Tests\Support\Process;

/**
 * Responses that are rare on a real cluster. The tests with real daemons are in the repository's tests/php.
 */
final class ClientTest extends TestCase
{
    private const FIRST = '0198c6a0-6f3c-7d2e-8a55-0f6f4f0e2b11';
    private const SECOND = '0198c6a0-6f3c-7d2e-8a55-0f6f4f0e2b12';
    private const ACCEPTED = '200 {"ids":["' . self::FIRST . '"],"existing":0}';
    private const NO_LEADER = '{"error":{"code":"no_leader","message":"there is no leader"}}';

    private string $socket;
    private ?Process $daemon = null;

    protected function setUp(): void
    {
        $this->socket = sys_get_temp_dir() . '/taskd-' . bin2hex(random_bytes(8));
    }

    protected function tearDown(): void
    {
        $this->daemon = null;
        @unlink($this->socket);
    }

    /**
     * @testWith [null]
     *           ["order 17\r\n"]
     */
    public function testARetriedSubmissionIsIdenticalAndIdempotent(?string $key): void
    {
        $client = $this->clientOf('close', '503 ' . self::NO_LEADER, '429 {}', self::ACCEPTED);
        self::assertSame(self::FIRST, $client->submit(new Submission('shop.mail'), $key));
        $requests = array_map($this->nextRequest(...), range(1, 4));
        self::assertSame(array_fill(0, 4, $requests[0]), $requests);
        [, $path, $body] = $requests[0];
        self::assertSame($key ? '/v1/tasks?idempotency_key=order%2017%0D%0A' : '/v1/tasks', $path);
        self::assertSame($key === null, isset(json_decode($body)[0]->id));
    }

    /**
     * @testWith [null, 0]
     *           ["order 17", 1]
     */
    public function testATaskCanHaveExistedOnlyUnderAKey(?string $key, int $expected): void
    {
        $client = $this->clientOf('close', str_replace('"existing":0', '"existing":1', self::ACCEPTED));
        $client->submit(new Submission('shop.mail'), $key, $existing);
        self::assertSame($expected, $existing);
    }

    public function testOnlyTheOptionsThatTheCallerSetsAreSent(): void
    {
        $tasks = [new Submission('a'), new Submission('b', timeout: 0, retries: 0)];
        $this->clientOf(self::ACCEPTED)->submitBatch($tasks, 'key');
        self::assertSame('[{"type":"a"},{"type":"b","timeout":0.0,"retries":0}]', $this->nextRequest()[2]);
    }

    public function testARejectionIsNotRetried(): void
    {
        $error = '{"error":{"code":"invalid","message":"is negative","field":"retries","advice":"use 0"}}';
        $this->expectExceptionObject(new ApiException('retries: is negative; use 0', 400));
        $this->clientOf("400 $error", self::ACCEPTED)->submit(new Submission('shop.mail'));
    }

    public function testExhaustedRetriesReportAdvice(): void
    {
        $this->expectException(UnavailableException::class);
        $this->expectExceptionMessage("$this->socket failed: there is no such socket");
        (new Client(new Connection($this->socket, retryFor: 0.1)))->get(self::FIRST);
    }

    public function testAWaitSurvivesABrokenStreamAndKeepsTheOrder(): void
    {
        $client = $this->clientOf(
            '200 ' . self::result(self::SECOND, '2') . self::NO_LEADER . "\n",
            '200 {"id":"' . self::FIRST . '","progress":{}}' . "\n" . self::result(self::SECOND, '2'),
            '200 ' . self::result(self::FIRST, '1'),
        );
        $results = $client->waitAll([self::FIRST, self::SECOND], INF);
        self::assertSame([self::FIRST => 1, self::SECOND => 2], array_map(fn ($result) => $result->value(), $results));
    }

    public function testAnUnrepresentableValueAffectsOnlyItsOwnTask(): void
    {
        $lines = self::result(self::FIRST, '1') . self::result(self::SECOND, '18446744073709551616');
        $results = $this->clientOf("200 $lines")->waitAll([self::FIRST, self::SECOND], 1);
        self::assertSame(1, $results[self::FIRST]->value());
        $this->expectException(JsonException::class);
        $results[self::SECOND]->value();
    }

    /**
     * @testWith ["last"]
     *           ["4f0e2b11"]
     *           ["../nodes"]
     */
    public function testOnlyCompleteIdsAreAccepted(string $id): void
    {
        $this->expectException(InvalidArgumentException::class);
        $this->clientOf()->cancel($id);
    }

    private function clientOf(string ...$responses): Client
    {
        $this->daemon = new Process([__DIR__ . '/Support/scripted-daemon.php', $this->socket, ...$responses]);
        $this->daemon->readLine();
        return new Client(new Connection($this->socket));
    }

    /**
     * @return array{string, string, string} The method, the path and the body.
     */
    private function nextRequest(): array
    {
        return json_decode($this->daemon->readLine());
    }

    private static function result(string $id, string $value): string
    {
        return '{"id":"' . $id . '","state":"succeeded","result":' . $value
            . ',"name":"","error":null,"reason":"","warnings":[],"retried_as":null}' . "\n";
    }
}
