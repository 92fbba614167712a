<?php

declare(strict_types=1);

namespace Taskd\Tests;

use InvalidArgumentException;
use PHPUnit\Framework\TestCase;
use Taskd\Service;

final class ServiceTest extends TestCase
{
    /**
     * @testWith ["http://127.0.0.1:8765/", ""]
     *           ["http://127.0.0.1:8765/", "secret\n"]
     *           ["http://user:secret@127.0.0.1:8765/", "secret"]
     *           ["127.0.0.1:8765", "secret"]
     */
    public function testAnInvalidUrlOrPasswordIsRejected(string $url, string $password): void
    {
        $this->expectException(InvalidArgumentException::class);
        new Service('shop', $url, $password, []);
    }

    /**
     * @testWith ["Missing"]
     *           ["stdClass"]
     */
    public function testRegistrationChecksTheClasses(string $class): void
    {
        $this->expectExceptionMessage("The class $class of 'shop.mail'");
        (new Service('shop', 'http://127.0.0.1/', 'secret', ['shop.mail' => $class]))->register();
    }
}
