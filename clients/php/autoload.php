<?php

/*
 * Loads this package without Composer. The front controller needs that, because Composer's autoloader runs the code of
 * other packages, which may print or exit.
 */

declare(strict_types=1);

spl_autoload_register(static function (string $class): void {
    $file = __DIR__ . '/src/' . strtr(substr($class, strlen('Taskd\\')), '\\', '/') . '.php';
    if (str_starts_with($class, 'Taskd\\') && is_file($file)) {
        require $file;
    }
});
