<?php

declare(strict_types=1);

namespace Taskd\Internal;

use ArrayObject;
use BackedEnum;
use JsonException;
use JsonSerializable;
use stdClass;

/**
 * Lossless JSON: a value either survives a round trip, or causes a JsonException.
 *
 * Objects are decoded as arrays. The exceptions are those that PHP would then encode as lists, such as {} and
 * {"0": "a"}, which become ArrayObjects.
 *
 * @internal
 */
final class Json
{
    private const MAX_DEPTH = 128; // taskd rejects a result with more than 200 levels.
    private const ENCODE_FLAGS = JSON_THROW_ON_ERROR
        | JSON_PRESERVE_ZERO_FRACTION
        | JSON_UNESCAPED_SLASHES
        | JSON_UNESCAPED_UNICODE;

    /**
     * @throws JsonException
     */
    public static function encode(mixed $value): string
    {
        $plain = self::toPlain($value, 0);
        $precision = (string) ini_get('serialize_precision');
        if ($precision === '-1') { // Some hosts disable ini_set().
            return json_encode($plain, self::ENCODE_FLAGS);
        }
        ini_set('serialize_precision', '-1'); // Older php.ini files round floats.
        try {
            return json_encode($plain, self::ENCODE_FLAGS);
        } finally {
            ini_set('serialize_precision', $precision);
        }
    }

    /**
     * @throws JsonException
     */
    public static function decode(string $json): mixed
    {
        // PHP rounds an integer beyond 64 bits to a float. Only a second pass can tell it from a real float.
        if (preg_match('/\d{19}/', $json)) {
            $exact = json_decode($json, true, flags: JSON_THROW_ON_ERROR | JSON_BIGINT_AS_STRING);
            if ($exact !== json_decode($json, true, flags: JSON_THROW_ON_ERROR)) {
                throw new JsonException('An integer does not fit into 64 bits; send it as a string');
            }
        }
        return self::toArrays(json_decode($json, flags: JSON_THROW_ON_ERROR));
    }

    /**
     * Decode a response of the API to read taskd's own fields. Users' values in it may lose precision.
     *
     * @return array<string, mixed>
     * @throws JsonException
     */
    public static function decodeEnvelope(string $json): array
    {
        return json_decode($json, true, flags: JSON_THROW_ON_ERROR);
    }

    /**
     * json_encode() alone would turn a generator, a closure or an object with private properties into {}.
     */
    private static function toPlain(mixed $value, int $depth): mixed
    {
        if ($depth > self::MAX_DEPTH) {
            throw new JsonException('The value is recursive, or nested more than ' . self::MAX_DEPTH . ' levels deep');
        }
        if ($value instanceof JsonSerializable) {
            return self::toPlain($value->jsonSerialize(), $depth + 1);
        }
        if ($value instanceof stdClass || $value instanceof ArrayObject) {
            return (object) self::toPlain((array) $value, $depth);
        }
        if (is_object($value) && !$value instanceof BackedEnum) {
            throw new JsonException(get_debug_type($value) . ' is not a JSON value; use an array or JsonSerializable');
        }
        if (!is_array($value)) {
            return $value;
        }
        $plain = [];
        foreach ($value as $key => $member) {
            if (str_starts_with((string) $key, "\0")) {
                throw new JsonException('A key starts with a NUL byte, which PHP cannot decode');
            }
            $plain[$key] = self::toPlain($member, $depth + 1);
        }
        return $plain;
    }

    private static function toArrays(mixed $value): mixed
    {
        if ($value instanceof stdClass) {
            $members = self::toArrays((array) $value);
            return array_is_list($members) ? new ArrayObject($members) : $members;
        }
        if (is_float($value) && is_infinite($value)) {
            throw new JsonException('A number is too large for a float');
        }
        return is_array($value) ? array_map(self::toArrays(...), $value) : $value;
    }
}
