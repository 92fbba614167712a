"""The dashboard and alerts in examples/grafana use only metrics and labels that taskd exports."""

import json
import re
from pathlib import Path

from prometheus_client.metrics_core import Metric

from taskd.daemon.shell import Shell
from taskd.daemon.status.metrics import NodeCollector

ROOT = Path(__file__).parents[2]
GRAFANA = ROOT / "examples" / "grafana"
SUFFIXES = {
    "counter": ["_total"],
    "histogram": ["_bucket", "_sum", "_count"],
    "info": ["_info"],
    "gauge": [""],
}
PROMETHEUS_LABELS = {"job", "instance", "le"}

_NAME = re.compile(r"\btaskd_\w+")
_LABELS = re.compile(r"\b(?:by|on) \(([^)]*)\)|(\w+)(?:=|!=|=~|!~)\"|\$labels\.(\w+)|\{\{(\w+)\}\}")


def labels_in(text: str) -> set[str]:
    return {
        word for groups in _LABELS.findall(text) for word in re.findall(r"\w+", " ".join(groups))
    } - PROMETHEUS_LABELS


def labels_of(family: Metric) -> set[str]:
    return {*getattr(family, "_labelnames", ()), *(name for sample in family.samples for name in sample.labels)}


async def test_grafana_uses_only_exported_metrics(head: Shell) -> None:
    families = list(NodeCollector(head, lambda: 0, list, list).collect())
    exported = {family.name + suffix: labels_of(family) for family in families for suffix in SUFFIXES[family.type]}
    assert {"taskd_durability", "taskd_commit_seconds_bucket"} <= exported.keys()
    dashboard = json.loads((GRAFANA / "dashboard.json").read_text())
    queries = [f"{it['expr']} {it.get('legendFormat', '')}" for panel in dashboard["panels"] for it in panel["targets"]]
    queries += (GRAFANA / "alerts.yml").read_text().split("- alert: ")[1:]
    for query in queries:
        names = set(_NAME.findall(query))
        assert names, query
        assert names <= exported.keys(), query
        assert labels_in(query) <= set().union(*(exported[name] for name in names)), query


def test_each_documented_alert_metric_has_rule() -> None:
    page = (ROOT / "docs" / "how-to/monitoring.md").read_text()
    listed = re.findall(r"^\| `(taskd_\w+)`", page, re.MULTILINE)
    rules = (GRAFANA / "alerts.yml").read_text().split("- alert: ")[1:]
    assert len(rules) == len(listed)
    for name, rule in zip(listed, rules, strict=True):
        assert name in rule


def test_dashboard_json_is_importable() -> None:
    dashboard = json.loads((GRAFANA / "dashboard.json").read_text())
    source = {"type": "prometheus", "uid": "${datasource}"}
    assert dashboard["templating"]["list"][0]["name"] == "datasource"
    panels = dashboard["panels"]
    assert [panel["id"] for panel in panels] == list(range(1, len(panels) + 1))
    for panel in panels:
        assert panel["title"]
        assert panel["targets"]
        assert panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24
        assert panel["datasource"] == source
        assert all(target["datasource"] == source for target in panel["targets"])
        assert len({target["refId"] for target in panel["targets"]}) == len(panel["targets"])
