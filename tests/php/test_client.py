"""The PHP client and the task context, against real daemons."""

import getpass
import json
import subprocess
import sys
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.php.site import Site, run_php
from tests.support.cluster import Cluster

UPSTREAM = """
    $results = Taskd\\Context::current()->upstream();
    return array_map(fn ($it) => $it->isSuccessful() ? $it->value() : $it->state, $results);
"""


@pytest.fixture
def php(php_cluster: Cluster, start_site: Callable[..., Site], project: Path) -> Callable[[str], str]:
    start_site()
    return partial(run_php, project, php_cluster.head)


def test_every_php_submission_option_is_stored_in_the_task(php_cluster: Cluster, php: Callable[[str], str]) -> None:
    task_id = php("""echo $client->submit(new Submission(
        'shop.mail', name: 'hello', priority: -3, queue: 'default', delay: '1h', deadline: 7200, timeout: 1.5,
        retries: 0, backoff: ['initial' => '2s'], onLost: 'fail', labels: ['a'],
        limits: ['smtp:5'], constraints: ['node=web0'],
    ));""")
    task = php_cluster.head.ok("GET", f"/v1/tasks/{task_id}")
    expected = {
        "params": {},
        "name": "hello",
        "priority": -3,
        "state": "scheduled",
        "timeout": 1.5,
        "retries": 0,
        "on_lost": "fail",
        "labels": {"0": "a"},
        "limits": ["smtp:5"],
        "constraints": ["node=web0"],
    }
    assert {field: task[field] for field in expected} == expected
    assert (task["backoff"]["initial"], round(task["deadline"] - task["not_before"])) == (2, 3600)


def test_context_has_task_metadata_and_declared_timeout(php: Callable[[str], str]) -> None:
    output = php("""
        $code = 'return get_object_vars(Taskd\\Context::current());';
        $id = $client->submit(new Submission('shop.eval', ['code' => $code], labels: ['traceparent' => '00-1-2-01']));
        echo json_encode([$id, $client->wait($id, 30)->value()]);
    """)
    task_id, context = json.loads(output)
    assert context.pop("fence")
    assert context == {
        "taskId": task_id,
        "idempotencyKey": task_id,
        "type": "shop.eval",
        "attempt": 1,
        "owner": getpass.getuser(),
        "timeout": 300,
        "traceContext": {"traceparent": "00-1-2-01"},
    }


@pytest.mark.parametrize("count", [0, 3, 150])
def test_upstream_results_are_in_dependency_order(php_cluster: Cluster, php: Callable[[str], str], count: int) -> None:
    ids = [
        php_cluster.head.submit({"type": "shop.eval", "params": {"code": f"return {it};"}})[0] for it in range(count)
    ]
    (failed,) = php_cluster.head.submit({"type": "shop.price"})
    items = [{"code": "return 'a';"}, {"code": "return 'b';"}]
    (array,) = php_cluster.head.submit({"type": "shop.eval", "array": {"items": items}})
    after = [f"failed:{failed}", *reversed(ids), f"any:{array}"]
    (collector,) = php_cluster.head.submit({"type": "shop.eval", "params": {"code": UPSTREAM}, "after": after})
    values = json.loads(php(f"echo json_encode($client->wait('{collector}', 60)->value());"))
    assert values == ["failed", *reversed(range(count)), "a", "b"]


def test_resubmitting_chain_with_same_idempotency_key_returns_same_tasks(php: Callable[[str], str]) -> None:
    output = php("""
        $double = new Submission('shop.eval', ['code' => 'return 2 * Taskd\\Context::current()->upstreamValue();']);
        $steps = [new Submission('shop.eval', ['code' => 'return 1;']), $double, $double, $double];
        $ids = $client->submitChain($steps, 'order 17', $existingAtFirst);
        var_export($ids === $client->submitChain($steps, 'order 17', $existing));
        echo " $existingAtFirst $existing ", $client->wait($ids[3], 30)->value();
        try {
            $client->submitChain([$double], 'order 17');
        } catch (Taskd\\Exception\\ApiException $error) {
            echo " $error->status";
        }
    """)
    assert output == "true 0 4 8 409"


def test_wait_timeout_lists_pending_tasks_and_cancel_propagates_down_chain(php: Callable[[str], str]) -> None:
    output = php("""
        $done = $client->submit(new Submission('shop.price', ['quantity' => 1]));
        $client->wait($done, 30);
        $ids = $client->submitChain([new Submission('shop.price', delay: '1h'), new Submission('shop.mail')]);
        try {
            $client->waitAll([$done, ...$ids], 0.1);
        } catch (Taskd\\Exception\\WaitTimeoutException $error) {
            var_export([$error->pending, array_keys($error->finished)] === [$ids, [$done]]);
        }
        echo ' ', $client->get($ids[0])->state;
        $client->cancel($done, $ids[0]);
        $client->cancel($ids[0]);
        echo ' ', $client->wait($ids[1], 30)->state, ' ', $client->get($done)->state;
    """)
    assert output == "true scheduled cancelled succeeded"


def test_value_of_failed_task_throws_its_error(php: Callable[[str], str]) -> None:
    with pytest.raises(AssertionError, match=r"TaskFailedException.*\(failed\).*quantity must be an integer"):
        php("$client->wait($client->submit(new Submission('shop.price')), 30)->value();")


def test_client_works_in_parent_and_children_after_fork(php: Callable[[str], str]) -> None:
    output = php("""
        $submit = fn ($name) => $client->submit(new Submission('shop.price', name: $name, delay: '1h'));
        $client->cancel($submit('before the fork'));
        $name = 'parent';
        foreach (['a', 'b', 'c'] as $child) {
            if (pcntl_fork() === 0) {
                $name = $child;
                break;
            }
        }
        for ($round = 0; $round < 30; $round++) {
            $id = $submit("$name $round");
            $result = $client->get($id);
            echo $result->name === "$name $round" ? "$id\\n" : "mixed up\\n";
        }
        while (pcntl_wait($status) > 0);
    """)
    ids = output.splitlines()
    assert "mixed up" not in ids
    assert len(set(ids)) == 4 * 30


def run_job(cluster: Cluster, code: str) -> dict[str, Any]:
    """Run PHP code that has a `$client` as a job, and return its result."""
    (task_id,) = cluster.head.submit(
        {"type": "shop.eval", "params": {"code": f"$client = new Taskd\\Client(); {code}"}}
    )
    return cluster.head.wait([task_id])[task_id]


@pytest.mark.parametrize("is_indirect", [False, True])
@pytest.mark.usefixtures("php")
def test_job_that_would_block_on_its_own_service_fails_without_retry(php_cluster: Cluster, is_indirect: bool) -> None:
    (own,) = php_cluster.head.submit({"type": "shop.price", "delay": "1h"})
    (other,) = php_cluster.head.submit({"type": "other", "after": [f"any:{own}"] if is_indirect else []})
    result = run_job(php_cluster, f"$client->waitAll({[other] if is_indirect else [own, other]}, 10);")
    assert (result["error"]["type"], result["attempts"]) == ("Taskd\\Exception\\DeadlockException", 1)
    assert f"{own} (shop.price)" in result["error"]["message"]


@pytest.mark.usefixtures("php")
def test_job_can_poll_its_own_service_and_wait_for_finished_and_foreign_tasks(php_cluster: Cluster) -> None:
    finished = run_job(php_cluster, "return 7;")["id"]
    (own,) = php_cluster.head.submit({"type": "shop.price", "delay": "1h"})
    code = f"""
        try {{
            $client->wait('{own}', 0);
        }} catch (Taskd\\Exception\\WaitTimeoutException $timeout) {{
        }}
        $foreign = $client->submit(new Taskd\\Submission('other', deadline: 1, after: ['{finished}']));
        $results = $client->waitAll(['{finished}', $foreign], 30);
        return [$timeout->pending, $results['{finished}']->value(), $results[$foreign]->state];
    """
    assert run_job(php_cluster, code)["result"] == [[own], 7, "expired"]


@pytest.mark.usefixtures("php")
def test_idempotency_key_of_failed_job_survives_manual_retry(php_cluster: Cluster) -> None:
    code = "throw new Taskd\\Exception\\InvalidParamsException(Taskd\\Context::current()->idempotencyKey);"
    first = run_job(php_cluster, code)["id"]
    (retry,) = php_cluster.head.ok("POST", f"/v1/tasks/{first}/retry")["ids"]
    assert php_cluster.head.wait([retry])[retry]["error"]["message"] == first


def test_delay_of_chain_step_counts_from_end_of_previous_step(php_cluster: Cluster, php: Callable[[str], str]) -> None:
    first, second = php("""
        $ids = $client->submitChain([
            new Submission('shop.price', ['quantity' => 1], delay: 1),
            new Submission('shop.invoice', ['order' => 17], delay: 1),
        ]);
        $client->wait($ids[1], 30)->value();
        echo implode(' ', $ids);
    """).split()
    finished = php_cluster.head.ok("GET", f"/v1/tasks/{first}")["finished"]
    assert php_cluster.head.ok("GET", f"/v1/tasks/{second}")["started"] >= finished + 0.9


def test_hidden_value_throws_and_dependency_on_it_logs_warning(
    php_cluster: Cluster, php: Callable[[str], str], tmp_path: Path
) -> None:
    hidden = run_job(php_cluster, "return 7;")["id"]
    create = [sys.executable, "-m", "taskd", "token", "create", "guest", "--user", "nobody", "--config", "head.toml"]
    subprocess.run([*create, "--output", tmp_path / "access"], cwd=php_cluster.directory, check=True)
    access = tomllib.loads((tmp_path / "access").read_text())
    output = php(f"""
        ini_set('error_log', '{tmp_path}/log');
        $certificate = '{php_cluster.directory}/api.crt';
        $client = new Taskd\\Client(Taskd\\Connection::https('{access["url"]}', '{access["token"]}', $certificate));
        $client->submit(new Submission('other', after: ['{hidden}']));
        foreach ([fn () => $client->wait('{hidden}', 30), fn () => $client->get('{hidden}')] as $fetch) {{
            try {{
                var_export($fetch()->value());
            }} catch (Taskd\\Exception\\TaskdException $error) {{
                echo $error->getMessage(), "\\n";
            }}
        }}
    """)
    assert ["belongs to" in line for line in output.splitlines()] == [True, True]
    assert "taskd: warning: " in (tmp_path / "log").read_text()
