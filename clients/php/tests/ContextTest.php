<?php

declare(strict_types=1);

namespace Taskd\Tests;

use LogicException;
use PHPUnit\Framework\TestCase;
use Taskd\Context;
use Taskd\Result;

final class ContextTest extends TestCase
{
    public function testAUnitTestCanSupplyAnUpstreamValue(): void
    {
        $context = new Context(upstream: [Result::of(['cents' => 750])]);
        self::assertSame(['cents' => 750], $context->run(fn () => Context::current()->upstreamValue()));
    }

    public function testTheIdempotencyKeyDefaultsToTheTaskId(): void
    {
        self::assertSame('17', (new Context(taskId: '17'))->idempotencyKey);
    }

    public function testThereIsNoContextAfterTheCall(): void
    {
        (new Context())->run(fn () => null);
        $this->expectException(LogicException::class);
        Context::current();
    }

    /**
     * @testWith [0]
     *           [2]
     */
    public function testUpstreamValueNeedsExactlyOneTask(int $count): void
    {
        $this->expectExceptionMessage("this task has $count");
        (new Context(upstream: array_fill(0, $count, Result::of(1))))->upstreamValue();
    }
}
