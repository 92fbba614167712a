<?php

declare(strict_types=1);

namespace Taskd\Tests;

use PHPUnit\Framework\TestCase;
use Taskd\Tests\Support\Process;

/**
 * The front controller behind PHP's development server, with the ini settings that most easily produce a false 200.
 */
final class ServerTest extends TestCase
{
    private const SERVICE = <<<'PHP'
        <?php
        require getenv('BOOTSTRAP');
        $tasks = ['eval' => Taskd\Tests\Support\EvalTask::class];
        return new Taskd\Service('shop', 'http://127.0.0.1/', 's3:cr/et', $tasks
        PHP;

    private string $serviceFile;
    private string $url;
    private ?Process $server;

    protected function setUp(): void
    {
        $this->serviceFile = tempnam(sys_get_temp_dir(), 'taskd-');
        file_put_contents($this->serviceFile, self::SERVICE . ');');
        $settings = ['-d', 'display_errors=1', '-d', 'output_buffering=0', '-d', 'error_log=/dev/null'];
        $this->server = new Process(
            [...$settings, '-S', '127.0.0.1:0', __DIR__ . '/../server.php'],
            ['TASKD_SERVICE' => $this->serviceFile, 'BOOTSTRAP' => __DIR__ . '/bootstrap.php'],
        );
        preg_match('~http://[\d.:]+~', $this->server->readLine(), $match);
        $this->url = $match[0];
    }

    protected function tearDown(): void
    {
        $this->server = null;
        unlink($this->serviceFile);
    }

    public function testOutputIsNotPartOfTheResult(): void
    {
        $code = 'echo $undefined; register_shutdown_function(fn () => print "late"); return 7;';
        self::assertSame([200, 7], $this->call(['code' => $code]));
    }

    /**
     * @testWith [null]
     *           [""]
     *           ["s3"]
     */
    public function testACallWithoutThePasswordIsRejected(?string $password): void
    {
        self::assertSame(401, $this->call(['code' => 'return 1;'], $password)[0]);
    }

    public function testAnUnknownTypeCanBeRetried(): void
    {
        self::assertSame(404, $this->call([], type: 'other')[0]);
    }

    /**
     * @testWith ["{"]
     *           ["5"]
     *           ["[18446744073709551616]"]
     *           ["{\"code\": \"throw new Taskd\\\\Exception\\\\InvalidParamsException('no');\"}"]
     */
    public function testInvalidInputIsA422(string $body): void
    {
        self::assertSame(422, $this->call($body)[0]);
    }

    public function testAnErrorHasTheTracesOfAllCauses(): void
    {
        $code = 'echo "printed\xff"; throw new RuntimeException("outer", previous: new LogicException("inner"));';
        [$status, ['error' => $error]] = $this->call(['code' => $code]);
        self::assertSame([500, 'RuntimeException', 'outer'], [$status, $error['type'], $error['message']]);
        self::assertMatchesRegularExpression(
            '/^RuntimeException: outer.*EvalTask->execute.*Caused by LogicException: inner.*printed/s',
            $error['traceback'],
        );
    }

    /**
     * @testWith [""]
     *           ["hello"]
     *           ["<?php syntax error"]
     *           ["<?php die('secret');"]
     *           ["<?php throw new Taskd\\Exception\\InvalidParamsException('secret');"]
     */
    public function testABrokenServiceFileFailsWithoutLeakingDetails(string $text): void
    {
        file_put_contents($this->serviceFile, $text);
        [$status, $body] = $this->call([]);
        self::assertSame([500, 'ServiceNotLoaded'], [$status, $body['error']['type']]);
        self::assertStringNotContainsString('secret', json_encode($body));
    }

    public function testTheContainerBootsOnlyAfterAuthentication(): void
    {
        file_put_contents($this->serviceFile, self::SERVICE . ', container: fn () => throw new Exception("no db"));');
        self::assertSame(401, $this->call([], password: 'wrong')[0]);
        self::assertSame('no db', $this->call([])[1]['error']['message']);
    }

    /**
     * @param array<mixed>|string $params
     * @return array{int, mixed} The status and the decoded body.
     */
    private function call(array|string $params, ?string $password = 's3:cr/et', string $type = 'eval'): array
    {
        $curl = curl_init($this->url);
        curl_setopt_array($curl, [
            CURLOPT_POSTFIELDS => is_string($params) ? $params : json_encode($params),
            CURLOPT_HTTPHEADER => ['Content-Type: application/json', "X-Taskd-Type: $type"],
            CURLOPT_USERPWD => $password === null ? null : "taskd:$password",
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_PROXY => '',
            CURLOPT_TIMEOUT => 60,
        ]);
        $body = json_decode(curl_exec($curl), associative: true, flags: JSON_THROW_ON_ERROR);
        return [curl_getinfo($curl, CURLINFO_RESPONSE_CODE), $body];
    }
}
