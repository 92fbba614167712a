<?php

/*
 * The front controller. Point the web server at this file, and set TASKD_SERVICE to the file that returns your Service.
 */

declare(strict_types=1);

http_response_code(500); // In case the package itself is incomplete, as during a deployment.

require_once __DIR__ . '/autoload.php';

Taskd\Internal\Server::serve((string) getenv('TASKD_SERVICE'));
