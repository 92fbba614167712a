<?php

/*
 * The front controller. Point the web server at this file, and set TASKD_SERVICE to the file that returns your Service.
 */

declare(strict_types=1);

require_once __DIR__ . '/autoload.php';

Taskd\Internal\Server::serve((string) getenv('TASKD_SERVICE'));
