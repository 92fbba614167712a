<?php

declare(strict_types=1);

namespace Taskd\Tests;

use ArrayObject;
use DateTimeImmutable;
use JsonException;
use PHPUnit\Framework\TestCase;
use stdClass;
use Taskd\Internal\Json;

final class JsonTest extends TestCase
{
    /**
     * @testWith ["{}"]
     *           ["[]"]
     *           ["{\"a\":{},\"b\":[],\"\":[{}]}"]
     *           ["{\"0\":\"a\",\"1\":\"b\"}"]
     *           ["{\"1\":\"a\",\"0\":\"b\"}"]
     *           ["[9223372036854775807,-9223372036854775808]"]
     *           ["[1.0,-0.0,0.30000000000000004,1.0e+25,5.0e-324]"]
     *           ["\"12345678901234567890123\""]
     */
    public function testRoundTripPreservesTheText(string $json): void
    {
        self::assertSame($json, Json::encode(Json::decode($json)));
    }

    public function testAnEmptyObjectCanBeReadLikeAnArray(): void
    {
        $options = Json::decode('{"options":{}}')['options'];
        self::assertInstanceOf(ArrayObject::class, $options);
        self::assertSame('default', $options['color'] ?? 'default');
    }

    public function testSerializePrecisionIsIgnoredAndRestored(): void
    {
        $this->iniSet('serialize_precision', '5');
        self::assertSame('3.141592653589793', Json::encode(M_PI));
        self::assertSame('5', ini_get('serialize_precision'));
    }

    /**
     * @testWith ["[9223372036854775808]"]
     *           ["{\"a\":-9223372036854775809}"]
     *           ["1e999"]
     *           ["{\"\\u0000a\":1}"]
     *           ["\"\\ud800\""]
     */
    public function testDecodingRejectsUnrepresentableValues(string $json): void
    {
        $this->expectException(JsonException::class);
        Json::decode($json);
    }

    /**
     * @dataProvider lossyValues
     */
    public function testEncodingRejectsLossyValues(callable $create): void
    {
        $this->expectException(JsonException::class);
        Json::encode(['value' => $create()]);
    }

    /**
     * @return iterable<string, array{callable}>
     */
    public static function lossyValues(): iterable
    {
        yield 'invalid UTF-8' => [fn () => "\xff"];
        yield 'invalid UTF-8 in a key' => [fn () => ["\xff" => 1]];
        yield 'NUL at the start of a key' => [fn () => (object) ["\0a" => 1]];
        yield 'NAN' => [fn () => NAN];
        yield 'generator' => [fn () => yield 1];
        yield 'closure' => [fn () => strlen(...)];
        yield 'date' => [fn () => new DateTimeImmutable()];
        yield 'resource' => [fn () => STDIN];
        yield 'cycle' => [static function (): stdClass {
            $object = new stdClass();
            $object->self = $object;
            return $object;
        }];
    }
}
