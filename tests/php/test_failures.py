"""A failing PHP task is reported as failed, however it misbehaves."""

import subprocess
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.php.site import Site
from tests.support.cluster import Cluster, eventually

POOLS = {
    "production": (),
    "development": ("php_value[display_errors] = 1", "php_value[output_buffering] = 0", "php_value[html_errors] = 0"),
    "locked": ("php_admin_value[memory_limit] = 16M",),
}
LOW_MEMORY = "@ini_set('memory_limit', '16M');"

# These leave the response under the package's control.
NOISE = [
    "",
    "echo str_repeat('x', 9000);",
    'for ($i = 0; $i < 3000; $i++) echo str_repeat("\\xff\\0", 5000);',
    "for ($i = 0; $i < 300; $i++) echo $undefined;",
    "ob_start(); echo 'left open';",
    "echo 'x'; ob_flush();",
    "while (ob_get_level()) ob_end_clean();",
    "http_response_code(200);",
    "header('HTTP/1.1 200 OK'); header('Status: 200 OK'); header('Content-Length: 2');",
    "header('Location: /login'); header('Content-Encoding: gzip');",
    "header_register_callback(fn () => http_response_code(200));",
    "register_shutdown_function(function () { @http_response_code(200); echo 'late'; });",
    "set_exception_handler(function () { echo '{}'; exit(0); });",
]
# These send the headers before the outcome is known.
EARLY_RESPONSES = [
    "http_response_code(200); echo str_repeat('x', 9000); flush();",
    "header('Status: 200'); while (ob_get_level()) ob_end_flush(); echo str_repeat('x', 100000);",
    "header('HTTP/1.1 200 OK'); echo '{}'; fastcgi_finish_request();",
]
# Maps PHP code to a substring of the reported error.
FAILURES = {
    "throw new RuntimeException('boom');": "boom",
    'throw new RuntimeException(str_repeat("\\1\\xff", 100000));': "RuntimeException",
    "throw new RuntimeException();": "RuntimeException",
    "missing();": "undefined function",
    "exit(0);": "exit()",
    "die('db is down');": "exit()",
    "trigger_error('boom', E_USER_ERROR);": "boom",
    "eval('function strlen() {}');": "Cannot redeclare",
    LOW_MEMORY + "for ($all = []; ; $all[] = str_repeat('x', 100));": "Allowed memory size",
    LOW_MEMORY + "$f = function () use (&$f) { $f(); }; $f();": "",  # PHP may be unable to call any handler.
    "$unsaved = new class { function __destruct() { throw new Exception('boom'); } }; return 1;": "boom",
    "return (function () { yield 1; })();": "Generator is not a JSON value",
    "return str_repeat('x', 1 << 20);": "larger than 1 MiB",
    "posix_kill(getmypid(), 9);": "502",
}


def run(cluster: Cluster, codes: list[str], **options: Any) -> dict[str, dict[str, Any]]:
    ids = cluster.head.submit(
        *({"type": "shop.eval", "params": {"code": code}, "retries": 0, **options} for code in codes)
    )
    results = cluster.head.wait(ids, 120)
    return {code: results[task_id] for code, task_id in zip(codes, ids, strict=True)}


@pytest.mark.parametrize("pool", POOLS.values(), ids=POOLS)
def test_failure_is_reported_regardless_of_task_output(
    php_cluster: Cluster, start_site: Callable[..., Site], pool: tuple[str, ...]
) -> None:
    start_site(*pool)
    succeeded = run(php_cluster, [f"{noise} return [7];" for noise in NOISE])
    assert {code: result["error"] for code, result in succeeded.items() if result["result"] != [7]} == {}

    expected = {noise + code: text for noise, (code, text) in product(NOISE, FAILURES.items())}
    expected |= {early + code: "" for early, code in product(EARLY_RESPONSES, FAILURES)}
    mismatches = {
        code: (result["state"], str(result["error"])[:200])
        for code, result in run(php_cluster, list(expected)).items()
        if result["state"] != "failed"
        or expected[code] not in f"{result['error']['type']} {result['error']['message']}"
    }
    assert mismatches == {}


def test_documented_php_fpm_pool_prevents_task_from_enabling_display_errors(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    start_site()
    code = f"ini_set('display_errors', '1'); http_response_code(200); {LOW_MEMORY} str_repeat('x', 1 << 30);"
    assert run(php_cluster, [code])[code]["error"]["type"] == "FatalError"


def test_output_before_front_controller_does_not_hide_failure(
    php_cluster: Cluster, start_site: Callable[..., Site], tmp_path: Path
) -> None:
    (tmp_path / "prepend.php").write_text("x" * 9000)
    prepend = f"php_admin_value[auto_prepend_file] = {tmp_path}/prepend.php"
    start_site(prepend, "php_admin_value[disable_functions] = ini_set")
    assert [result["state"] for result in run(php_cluster, ["return 1;", "exit;"]).values()] == ["succeeded", "failed"]


def test_task_fails_if_file_of_taskd_composer_package_is_missing(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    site = start_site(*POOLS["development"])
    (site.directory / "vendor/taskd/taskd/src/Internal/Responder.php").unlink()
    assert run(php_cluster, ["return 1;"])["return 1;"]["state"] == "failed"


def test_exception_after_response_headers_were_sent_is_logged(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    site = start_site()
    run(php_cluster, [EARLY_RESPONSES[1] + "throw new Exception('boom');"])
    eventually(lambda: "Exception: boom in" in (site.directory / "php.log").read_text())


@pytest.mark.parametrize("code", ["die('no database');", "set_exception_handler(fn () => 0); throw new Exception();"])
def test_deregister_command_fails_if_php_application_exits_while_loading(
    start_site: Callable[..., Site], code: str
) -> None:
    site = start_site()
    site.write("service.php", f"<?php {code}")
    assert site.taskd_service("deregister").returncode == 1


def test_task_that_flushes_output_buffer_fails_with_error_explaining_why(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    start_site()
    (result,) = run(php_cluster, ["while (ob_get_level()) ob_end_flush(); echo 'x'; return 1;"]).values()
    assert "Remove calls such as flush()" in result["error"]["message"]


def test_taskd_show_prints_the_stack_trace(php_cluster: Cluster, start_site: Callable[..., Site]) -> None:
    site = start_site()
    (result,) = run(php_cluster, ["(new Acme\\Shop\\Invoice())->execute([]);"]).values()
    command = [sys.executable, "-m", "taskd", "show", "--socket", str(php_cluster.head.socket), result["id"]]
    shown = "".join(subprocess.check_output(command, text=True).split())
    assert f"{site.directory}/src/Invoice.php(12):Taskd\\Context->upstreamValue()" in shown


def test_only_possibly_transient_failures_are_retried(php_cluster: Cluster, start_site: Callable[..., Site]) -> None:
    start_site()
    codes = ["throw new Taskd\\Exception\\InvalidParamsException('no');", "return NAN;", "exit;"]
    ids = php_cluster.head.submit(
        *({"type": "shop.eval", "params": {"code": code}, "backoff": {"initial": 0.001, "factor": 1}} for code in codes)
    )
    results = php_cluster.head.wait(ids)
    assert [results[task_id]["attempts"] for task_id in ids] == [1, 1, 11]


def test_php_fpm_kills_hung_job(php_cluster: Cluster, start_site: Callable[..., Site]) -> None:
    start_site("request_terminate_timeout = 1s")
    (result,) = run(php_cluster, ["sleep(600);"]).values()
    assert "502" in result["error"]["message"]


def test_every_result_that_the_package_accepts_is_stored(php_cluster: Cluster, start_site: Callable[..., Site]) -> None:
    start_site()
    expected = {
        "return null;": None,
        "return '';": "",
        "return '<b>Fatal error</b>';": "<b>Fatal error</b>",
        "return str_repeat('x', (1 << 20) - 2);": "x" * ((1 << 20) - 2),
        "http_response_code(202); header('Content-Type: text/html'); return 1;": 1,
    }
    results = run(php_cluster, list(expected))
    assert [(it["state"], it["warnings"]) for it in results.values()] == [("succeeded", [])] * len(expected)
    assert {code: result["result"] for code, result in results.items()} == expected
