"""The PHP client and the task context, against real daemons."""

import getpass
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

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
        $ids = $client->submitChain($steps, 'order 17');
        var_export($ids === $client->submitChain($steps, 'order 17'));
        echo ' ', $client->wait($ids[3], 30)->value();
        try {
            $client->submitChain([$double], 'order 17');
        } catch (Taskd\\Exception\\ApiException $error) {
            echo " $error->status";
        }
    """)
    assert output == "true 8 409"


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
