<?php

declare(strict_types=1);

namespace Taskd\Internal;

use InvalidArgumentException;
use Taskd\Exception\TaskdException;
use Taskd\Service;
use Throwable;

/**
 * The command taskd-service.
 *
 * @internal
 */
final class Command
{
    private const USAGE = <<<'TEXT'
        Usage: taskd-service register|deregister FILE

        FILE is a PHP file that returns a Taskd\Service.

          register    Offer its task types through the worker on this machine.
          deregister  Stop new calls, and wait up to an hour for the open ones to finish.

        TEXT;

    /**
     * @param list<string> $arguments
     * @return int The exit status.
     */
    public static function main(array $arguments): int
    {
        if ($arguments === ['--help'] || $arguments === ['-h']) {
            echo self::USAGE;
            return 0;
        }
        if (count($arguments) !== 2 || !in_array($arguments[0], ['register', 'deregister'], strict: true)) {
            fwrite(STDERR, self::USAGE);
            return 2;
        }
        [$action, $file] = $arguments;
        // die('message') in the application exits with 0, and a deployment script would take that for a drain.
        $hasFinished = false;
        register_shutdown_function(static function () use (&$hasFinished, $file): void {
            if (!$hasFinished) {
                fwrite(STDERR, "taskd-service: PHP exited while loading $file or its classes.\n");
                exit(1);
            }
        });
        try {
            $service = Service::fromFile($file);
            match ($action) {
                'register' => self::register($service),
                'deregister' => self::deregister($service),
            };
            return 0;
        } catch (InvalidArgumentException | TaskdException $error) {
            fwrite(STDERR, "taskd-service: {$error->getMessage()}\n");
            return 1;
        } catch (Throwable $error) {
            fwrite(STDERR, "taskd-service: $error\n");
            return 1;
        } finally {
            $hasFinished = true;
        }
    }

    private static function register(Service $service): void
    {
        foreach ($service->register() as $warning) {
            fwrite(STDERR, "warning: $warning\n");
        }
        echo "registered $service->name: ", implode(', ', array_keys($service->tasks)), "\n";
    }

    private static function deregister(Service $service): void
    {
        echo "draining $service->name\n";
        $service->deregister();
        echo "deregistered $service->name\n";
    }
}
