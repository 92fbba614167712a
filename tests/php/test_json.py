"""JSON values either round-trip from PHP through taskd to PHP or are rejected. Python's json module is the oracle."""

import json
import random
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.php.site import Site, run_php
from tests.support.cluster import Cluster

VALUE_COUNT = 3000
ECHO = "return $params['value'];"
INTEGERS = [0, -1, 2**31, 2**53 + 1, 2**63 - 1, -(2**63)]
FLOATS = [0.0, -0.0, 1.0, 0.1, 1e15, 1e19, 1e22, 5e-324, 1.7976931348623157e308, 2.0**63]
STRINGS = [
    "",
    "0",
    "1",
    "-1",
    "01",
    "1.5",
    "a\0",
    "\n\r",
    "\u2028\x85",
    "é😀",
    "\ufeff",
    '"\\/',
    "9" * 30,
    "error",
    " ",
]

# Submits each line of stdin as a PHP value, and prints the results by task ID.
ROUND_TRIP = """
ini_set('serialize_precision', '5');
$tasks = array_map(
    fn ($line) => new Submission('shop.eval', ['code' => 'return $params["value"];', 'value' => eval("return $line;")]),
    file('php://stdin'),
);
$ids = $client->submitBatch($tasks);
$values = array_map(fn ($result) => $result->value(), $client->waitAll($ids, 120));
ini_set('serialize_precision', '-1');
echo json_encode($values, JSON_PRESERVE_ZERO_FRACTION);
"""


def random_value(rng: random.Random, depth: int = 0) -> Any:
    size = rng.choice((0, 0, 1, 2, 4))
    match rng.randrange(9 if depth < 4 else 6):
        case 0:
            return rng.choice((None, True, False))
        case 1:
            return rng.choice((*INTEGERS, rng.randrange(-(2**63), 2**63)))
        case 2:
            return rng.choice(FLOATS)
        case 3:
            return rng.uniform(-1, 1) * 10.0 ** rng.randrange(-320, 308)
        case 4:
            return rng.choice(STRINGS)
        case 5:
            return "".join(chr(rng.randrange(0xD800)) for _ in range(size))
        case 6:
            return [random_value(rng, depth + 1) for _ in range(size)]
        case 7:
            return {str(index): random_value(rng, depth + 1) for index in range(size)}
    return {rng.choice(STRINGS): random_value(rng, depth + 1) for _ in range(size)}


def php_expression(value: Any) -> str:
    """Return a PHP expression for `value` that depends on neither a JSON parser nor PHP's number parsing."""
    match value:
        case None | bool():
            return json.dumps(value)
        case int() | float():
            code = "q" if isinstance(value, int) else "d"
            return f"unpack('{code}', hex2bin('{struct.pack(code, value).hex()}'))[1]"
        case str():
            return f"hex2bin('{value.encode().hex()}')"
        case list():
            return f"[{', '.join(map(php_expression, value))}]"
    return f"(object) [{', '.join(f'{php_expression(key)} => {php_expression(it)}' for key, it in value.items())}]"


def test_random_values_round_trip(php_cluster: Cluster, start_site: Callable[..., Site], project: Path) -> None:
    start_site("php_value[serialize_precision] = 5")
    rng = random.Random(0)
    values = [random_value(rng) for _ in range(VALUE_COUNT)]
    seen_by_php = json.loads(run_php(project, php_cluster.head, ROUND_TRIP, "\n".join(map(php_expression, values))))
    stored = php_cluster.head.wait(list(seen_by_php))
    # Unlike ==, repr distinguishes 1, 1.0 and True, and 0.0 from -0.0.
    assert list(map(repr, seen_by_php.values())) == list(map(repr, values))
    assert [repr(stored[task_id]["result"]) for task_id in seen_by_php] == list(map(repr, values))


def test_value_at_nesting_limit_round_trips(
    php_cluster: Cluster, start_site: Callable[..., Site], project: Path
) -> None:
    start_site()
    nested = "[" * 126 + "]" * 126
    assert nested in run_php(project, php_cluster.head, ROUND_TRIP, nested)
    with pytest.raises(AssertionError, match="nested more than 128 levels"):
        run_php(project, php_cluster.head, ROUND_TRIP, f"[[{nested}]]")


def test_values_that_php_cannot_represent_fail_without_a_retry(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    start_site()
    expected = [
        ({"code": ECHO, "value": 2**63}, "64 bits"),
        ({"code": ECHO, "value": [-(2**64)]}, "64 bits"),
        ({"code": ECHO, "value": {"\0key": 1}}, "property name"),
        ({"code": 'return "\\xff";'}, "UTF-8"),
        ({"code": "return INF;"}, "Inf and NaN"),
    ]
    for params, text in expected:
        (result,) = php_cluster.head.ok("POST", "/v1/tasks?wait=30", {"type": "shop.eval", "params": params})["results"]
        assert (result["state"], result["attempts"]) == ("failed", 1)
        assert text in result["error"]["message"]
