<?php

declare(strict_types=1);

namespace Taskd;

use CurlHandle;
use InvalidArgumentException;
use JsonException;
use SensitiveParameter;
use Taskd\Exception\ApiException;
use Taskd\Exception\TaskdException;
use Taskd\Exception\UnavailableException;
use Taskd\Internal\Json;

/**
 * Access to taskd's HTTP API. It connects for each request, and retries with exponential backoff while the daemon
 * restarts, the cluster has no leader, or requests are rate-limited.
 */
final class Connection
{
    private const SYSTEM_SOCKET = '/run/taskd/taskd.sock';
    private const CONNECT_TIMEOUT_SECONDS = 5;
    private const RESPONSE_TIMEOUT_SECONDS = 30;
    private const FIRST_BACKOFF_SECONDS = 0.05;
    private const MAX_BACKOFF_SECONDS = 1.0;
    private const RETRYABLE_STATUSES = [429, 503];
    private const ENOENT = 2;
    private const EACCES = 13;

    private ?string $httpsUrl = null;
    /** @var array<int, mixed> */
    private array $httpsOptions = [];

    /**
     * Connect to the daemon on this machine.
     *
     * @param string|null $socket By default $TASKD_SOCKET, or the socket of this user's daemon if one exists, or else
     *     that of the system service.
     * @param float $retryFor Seconds for which a request is retried. A daemon that hangs is given 30 s to respond.
     */
    public function __construct(private readonly ?string $socket = null, private readonly float $retryFor = 15.0)
    {
    }

    /**
     * Connect to a remote scheduler with a token from `taskd token create`.
     *
     * @param string $certificate The path of the scheduler's api.crt.
     */
    public static function https(
        string $url,
        #[SensitiveParameter] string $token,
        string $certificate,
        float $retryFor = 15.0,
    ): self {
        if (!str_starts_with($url, 'https://')) {
            throw new InvalidArgumentException('The URL must start with https://.');
        }
        $connection = new self(retryFor: $retryFor);
        $connection->httpsUrl = rtrim($url, '/');
        $connection->httpsOptions = [
            CURLOPT_CAINFO => $certificate,
            CURLOPT_HTTPAUTH => CURLAUTH_BEARER,
            CURLOPT_XOAUTH2_BEARER => $token,
        ];
        return $connection;
    }

    /**
     * Send an idempotent request, and return the body of the response.
     *
     * @internal
     * @param non-empty-string $method
     * @param array<mixed>|null $body
     * @param float $wait Seconds that the request asks the daemon to wait.
     * @throws JsonException
     * @throws TaskdException
     */
    public function request(string $method, string $path, ?array $body = null, float $wait = 0.0): string
    {
        $json = $body === null ? null : Json::encode($body);
        $backoff = self::FIRST_BACKOFF_SECONDS;
        $responseDue = hrtime(true) / 1e9 + $wait;
        $deadline = null;
        while (true) {
            try {
                return $this->send($method, $path, $json, $wait);
            } catch (UnavailableException $error) {
                $now = hrtime(true) / 1e9;
                $deadline ??= min($now, $responseDue) + $this->retryFor;
                if ($now >= $deadline) {
                    throw $error;
                }
                usleep((int) (min($backoff, $deadline - $now) * 1e6));
                $backoff = min(2 * $backoff, self::MAX_BACKOFF_SECONDS);
            }
        }
    }

    /**
     * Like request(), with the response decoded.
     *
     * @internal
     * @param non-empty-string $method
     * @param array<mixed>|null $body
     * @return array<string, mixed>
     */
    public function json(string $method, string $path, ?array $body = null, float $wait = 0.0): array
    {
        return Json::decodeEnvelope($this->request($method, $path, $body, $wait));
    }

    /**
     * Like request(), for a response in JSON Lines.
     *
     * @internal
     * @param non-empty-string $method
     * @param array<mixed>|null $body
     * @return list<string>
     */
    public function lines(string $method, string $path, ?array $body = null, float $wait = 0.0): array
    {
        return array_values(array_filter(explode("\n", $this->request($method, $path, $body, $wait))));
    }

    /**
     * @param non-empty-string $method
     */
    private function send(string $method, string $path, ?string $json, float $wait): string
    {
        // A kept connection would be shared after a fork, and with TLS a child would break it just by exiting.
        $curl = curl_init();
        $address = $this->httpsUrl ?? $this->socket ?? self::defaultSocket();
        curl_setopt_array($curl, $this->httpsOptions ?: [CURLOPT_UNIX_SOCKET_PATH => $address]);
        curl_setopt_array($curl, [
            CURLOPT_URL => ($this->httpsUrl ?? 'http://taskd') . $path,
            CURLOPT_CUSTOMREQUEST => $method,
            CURLOPT_HTTPHEADER => ['Content-Type: application/json', 'Expect:'],
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_PROXY => '',
            CURLOPT_CONNECTTIMEOUT => self::CONNECT_TIMEOUT_SECONDS,
            CURLOPT_TIMEOUT => (int) $wait + self::RESPONSE_TIMEOUT_SECONDS,
        ]);
        if ($json !== null) {
            curl_setopt($curl, CURLOPT_POSTFIELDS, $json);
        }
        $response = curl_exec($curl);
        if (!is_string($response)) {
            throw self::transportError($curl, $address);
        }
        $status = curl_getinfo($curl, CURLINFO_RESPONSE_CODE);
        if ($status !== 200) {
            $error = ApiException::fromResponse($status, $response);
            $isRetryable = in_array($status, self::RETRYABLE_STATUSES, strict: true);
            throw $isRetryable ? new UnavailableException($error->getMessage(), previous: $error) : $error;
        }
        // A stream that fails midway has already sent its status, so the error is in its last line.
        $lastLine = substr($response, (int) strrpos(rtrim($response), "\n"));
        if (str_starts_with(ltrim($lastLine), '{"error":')) {
            throw new UnavailableException(ApiException::fromResponse($status, $lastLine)->getMessage());
        }
        return $response;
    }

    private static function transportError(CurlHandle $curl, string $address): UnavailableException
    {
        $cause = match (curl_getinfo($curl, CURLINFO_OS_ERRNO)) {
            self::ENOENT => 'there is no such socket. Start taskd, or set TASKD_SOCKET to its socket',
            self::EACCES => 'permission denied. Add this user to the group taskd, then restart php-fpm or log in again',
            default => curl_error($curl),
        };
        return new UnavailableException("The request to taskd at $address failed: $cause.");
    }

    private static function defaultSocket(): string
    {
        $configured = getenv('TASKD_SOCKET');
        if ($configured) {
            return $configured;
        }
        $runtime = getenv('XDG_RUNTIME_DIR');
        if (!$runtime && function_exists('posix_geteuid')) { // php-fpm and cron do not pass the variable on.
            $runtime = '/run/user/' . posix_geteuid();
        }
        $socket = "$runtime/taskd/taskd.sock";
        return @file_exists($socket) ? $socket : self::SYSTEM_SOCKET; // It warns under open_basedir.
    }
}
