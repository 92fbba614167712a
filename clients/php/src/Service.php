<?php

declare(strict_types=1);

namespace Taskd;

use Closure;
use InvalidArgumentException;
use Psr\Container\ContainerInterface;
use SensitiveParameter;
use SensitiveParameterValue;
use Taskd\Exception\TaskdException;

/**
 * The declaration of a service: its task types, the classes that implement them, and how the worker calls it.
 */
final class Service
{
    private const WORKER_WAIT_SECONDS = 30.0; // A scheduler holds a registration this long for its machine's worker.

    private readonly SensitiveParameterValue $password;

    /**
     * @param string $name Unique on one machine.
     * @param string $url Where the local worker reaches the front controller, without credentials.
     * @param string $password Printable ASCII. It is registered with the URL, and calls without it are rejected.
     * @param array<string, class-string<TaskInterface>> $tasks The class for each task type.
     * @param int|null $maxConcurrent The limit on open calls to this instance, normally php-fpm's pm.max_children.
     * @param float|string|null $timeout For tasks that set none: seconds, or text such as "5m". Null: ten minutes.
     * @param int|null $retries For tasks that set none. Null: no retries.
     * @param ContainerInterface|(Closure(): ContainerInterface)|null $container Creates the tasks instead of `new`.
     *     A closure runs only for authenticated calls, so its errors are reported to taskd.
     * @throws InvalidArgumentException The URL or the password is invalid.
     */
    public function __construct(
        public readonly string $name,
        public readonly string $url,
        #[SensitiveParameter] string $password,
        public readonly array $tasks,
        public readonly ?int $maxConcurrent = null,
        public readonly float|string|null $timeout = null,
        public readonly ?int $retries = null,
        private readonly ContainerInterface|Closure|null $container = null,
    ) {
        if (!preg_match('~^https?://[^/?#@]+([/?]|$)~D', $url)) {
            throw new InvalidArgumentException('The URL must look like http://127.0.0.1:8765/, without credentials.');
        }
        if (!preg_match('/^[ -~]+$/D', $password)) {
            throw new InvalidArgumentException('The password must be printable ASCII, not empty, without a newline.');
        }
        $this->password = new SensitiveParameterValue($password);
    }

    /**
     * Load a PHP file that returns a Service.
     *
     * @throws InvalidArgumentException The file is unreadable, or returns something else.
     */
    public static function fromFile(string $path): self
    {
        if (!is_file($path) || !is_readable($path)) {
            throw new InvalidArgumentException("Cannot read the service file '$path'.");
        }
        $service = require realpath($path);
        if (!$service instanceof self) {
            throw new InvalidArgumentException("The service file '$path' must return a Taskd\\Service.");
        }
        return $service;
    }

    /**
     * Register with this machine's worker. This is idempotent, and the registration survives reboots.
     *
     * @return list<string> Warnings, for example that the URL accepts no connections yet.
     * @throws InvalidArgumentException A task's class is missing, or does not implement TaskInterface.
     * @throws TaskdException
     */
    public function register(Connection $connection = new Connection()): array
    {
        foreach ($this->tasks as $type => $class) {
            if (!is_a($class, TaskInterface::class, allow_string: true)) {
                throw new InvalidArgumentException("The class $class of '$type' is missing, or not a TaskInterface.");
            }
        }
        [$scheme, $address] = explode('://', $this->url, 2);
        $declaration = [
            'url' => "$scheme://taskd:" . rawurlencode($this->password->getValue()) . "@$address",
            'types' => $this->types(),
            'max_concurrent' => $this->maxConcurrent,
            'timeout' => $this->timeout,
            'retries' => $this->retries,
        ];
        $declaration = array_filter($declaration, static fn (mixed $value): bool => $value !== null);
        $registered = $connection->json('PUT', $this->path(), $declaration, self::WORKER_WAIT_SECONDS);
        if ($registered['health'] === 'down') {
            return ["$this->url accepts no connections yet", ...$registered['warnings']];
        }
        return $registered['warnings'];
    }

    /**
     * Drain this instance: it receives no new calls, and this method returns when its open calls have finished.
     *
     * A successor with the same name and another URL stays registered.
     *
     * @param float $timeout Seconds to wait for the open calls, at most one day.
     * @throws TaskdException With the status 409 if calls are still open, or 404 if this instance is not registered.
     */
    public function deregister(float $timeout = 3600.0, Connection $connection = new Connection()): void
    {
        $query = http_build_query(['url' => $this->url, 'wait' => sprintf('%.3F', $timeout)], arg_separator: '&');
        $connection->json('DELETE', $this->path() . "?$query", wait: $timeout);
    }

    /**
     * @internal
     * @return list<string>
     */
    public function types(): array
    {
        return array_map(strval(...), array_keys($this->tasks));
    }

    /**
     * @internal
     */
    public function hasPassword(#[SensitiveParameter] string $password): bool
    {
        return hash_equals($this->password->getValue(), $password);
    }

    /**
     * Create the task object for one of this service's types.
     */
    public function createTask(string $type): TaskInterface
    {
        $class = $this->tasks[$type];
        if ($this->container === null) {
            return new $class();
        }
        $container = $this->container instanceof Closure ? ($this->container)() : $this->container;
        return $container->get($class);
    }

    private function path(): string
    {
        return '/v1/node/services/' . rawurlencode($this->name);
    }
}
