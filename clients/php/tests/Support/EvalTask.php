<?php

declare(strict_types=1);

namespace Taskd\Tests\Support;

use Taskd\TaskInterface;

/**
 * Runs the PHP code in its param `code`.
 */
final class EvalTask implements TaskInterface
{
    public function execute(array $params): mixed
    {
        return eval($params['code']);
    }
}
