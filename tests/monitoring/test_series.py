"""Rules, alerts, dashboards and the runbook speak of series that nodes export."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from proxy.telemetry.metrics import SERIES
from tests.support.programs import find_program

CONFIG = Path(__file__).parents[2] / "config"
PROMETHEUS = CONFIG / "prometheus"
RUNBOOK = (PROMETHEUS / "RUNBOOK.md").read_text()
DASHBOARDS = {
    path.stem: json.loads(path.read_text())
    for path in (CONFIG / "grafana/dashboards").glob("*.json")
}
RULE_FILES = sorted((CONFIG / "helm/metastore-proxy/rules").glob("*.yml"))
RULES = [
    rule
    for path in RULE_FILES
    for group in YAML(typ="safe").load(path)["groups"]
    for rule in group["rules"]
]
ALERTS = [rule for rule in RULES if "alert" in rule]
TARGETS = [
    target
    for dashboard in DASHBOARDS.values()
    for panel in dashboard["panels"]
    for target in panel.get("targets", ())
]

NAME = re.compile(r"\b([a-zA-Z_][\w:]*)(?![\w:])(?!\s*\()(?:\{([^}]*)\})?")
GROUPING = re.compile(r"\b(?:by|without|on|ignoring|group_left)\s*\(([^)]*)\)")
WORDS = {"by", "without", "on", "ignoring", "and", "or", "unless", "bool", "Inf", "group_left"}
# Added by a scrape, and by the server to the series of alerts.
TARGET_LABELS = {"job", "instance", "namespace"}
ALERT_LABELS = {"alertname", "alertstate", "severity"}


def known_labels() -> dict[str, set[str]]:
    """Return the labels of every series that can be queried."""
    known = {"up": set[str](), "ALERTS": ALERT_LABELS}
    # The library's own.
    for name in ("cpu_seconds_total", "resident_memory_bytes", "open_fds", "max_fds"):
        known[f"process_{name}"] = set()
    known["process_start_time_seconds"] = set()
    for name, series in SERIES.items():
        known[name] = set(series.labels)
        if series.type == "histogram":
            known |= {f"{name}_{part}": set(series.labels) for part in ("sum", "count")}
            known[f"{name}_bucket"] = {*series.labels, "le"}
    every = set[str]().union(*known.values())
    return known | {rule["record"]: every for rule in RULES if "record" in rule}


LABELS = known_labels()


def queried(expression: str) -> dict[str, set[str]]:
    """Return the series in an expression, with the labels that select among them."""
    text = GROUPING.sub(" ", re.sub(r"\[[^\]]*\]|\"[^\"]*\"", '""', expression))
    return {
        name: set(re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", matchers))
        for name, matchers in NAME.findall(text)
        if name not in WORDS
    }


def check_expression(expression: str) -> None:
    """Check that all series and labels of an expression exist."""
    found = queried(expression)
    assert found
    groupable = set(TARGET_LABELS)
    for name, labels in found.items():
        assert name in LABELS, name
        assert labels <= LABELS[name] | TARGET_LABELS, name
        groupable |= LABELS[name]
    for grouping in GROUPING.findall(expression):
        assert {label.strip() for label in grouping.split(",")} <= groupable


def test_rules_and_panels_query_what_nodes_export() -> None:
    for rule in RULES:
        check_expression(rule["expr"])
    for target in TARGETS:
        check_expression(target["expr"])
        shown = set(re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", "")))
        assert shown <= TARGET_LABELS.union(*(LABELS[one] for one in queried(target["expr"])))
    for unknown in ("hedges_total > 0", 'ready{nope="x"} > 0', "ready) by (nope)"):
        with pytest.raises(AssertionError):
            check_expression(f"metastore_proxy_{unknown}")


def test_dashboards_use_variables_that_they_define() -> None:
    for dashboard in DASHBOARDS.values():
        defined = {variable["name"] for variable in dashboard["templating"]["list"]}
        used = set(re.findall(r"\$\{?(\w+)", json.dumps(dashboard)))
        assert used <= {*defined, "__rate_interval", "__all"}


def test_each_alert_has_a_section_of_the_runbook_and_each_section_an_alert() -> None:
    sections = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", RUNBOOK, re.MULTILINE | re.DOTALL))
    listed = re.findall(r"^\| \[`(\w+)`\]\(#(\w+)\)", sections.pop("Alerts"), re.MULTILINE)
    assert sections.keys() == {rule["alert"] for rule in ALERTS}
    assert dict(listed) == {name: name.lower() for name in sections}
    names = set(re.findall(r"`((?:metastore_proxy|quickwit)_\w+)", RUNBOOK)) - {"metastore_proxy"}
    assert names <= LABELS.keys()
    for rule in ALERTS:
        link = f"config/prometheus/RUNBOOK.md#{rule['alert'].lower()}"
        assert rule["annotations"]["runbook_url"] == link
    for dashboard in DASHBOARDS.values():
        linked = re.findall(r"Runbook: (\w+)", json.dumps(dashboard))
        assert set(linked) <= {*sections, "Alerts"}


def run_promtool(*arguments: str) -> None:
    """Run promtool where the configuration is; skip the test where there is none."""
    command = [find_program("promtool"), *arguments]
    done = subprocess.run(command, cwd=PROMETHEUS, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_accepts_the_configuration_and_its_rules() -> None:
    run_promtool("check", "config", "prometheus.yml")
    run_promtool("check", "rules", "--lint-fatal", *map(str, RULE_FILES))


@pytest.mark.parametrize("path", sorted((PROMETHEUS / "tests").glob("*.yml")), ids=lambda p: p.stem)
def test_alerts_fire_when_they_should(path: Path) -> None:
    run_promtool("test", "rules", str(path))


def test_promtool_parses_every_panel(tmp_path: Path) -> None:
    values = {"$__rate_interval": "1h", "$namespace": ".*", "$job": ".+", "$instance": ".+"}
    rules: list[dict[str, str]] = []
    for target in TARGETS:
        expression = target["expr"]
        for variable, value in values.items():
            expression = expression.replace(variable, value)
        rules.append({"record": f"panel:{len(rules)}", "expr": expression})
    path = tmp_path / "panels.yml"
    path.write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    run_promtool("check", "rules", str(path))
