<?php

declare(strict_types=1);

namespace Taskd\Tests\Support;

use RuntimeException;

/**
 * A PHP process that is killed when this object is destroyed.
 */
final class Process
{
    /** @var resource */
    private mixed $handle;
    /** @var resource */
    private mixed $output;

    /**
     * @param list<string> $arguments
     * @param array<string, string> $environment
     */
    public function __construct(array $arguments, array $environment = [])
    {
        $streams = [1 => ['pipe', 'w'], 2 => ['redirect', 1]];
        $this->handle = proc_open([PHP_BINARY, ...$arguments], $streams, $pipes, env_vars: $environment + getenv());
        $this->output = $pipes[1];
    }

    public function __destruct()
    {
        proc_terminate($this->handle);
        proc_close($this->handle);
    }

    public function readLine(): string
    {
        return fgets($this->output) ?: throw new RuntimeException('The process has exited.');
    }
}
