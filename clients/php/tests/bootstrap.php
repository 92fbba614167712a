<?php

declare(strict_types=1);

require_once __DIR__ . '/../autoload.php';
require_once __DIR__ . '/Support/EvalTask.php';
require_once __DIR__ . '/Support/Process.php';
