"""Every log event has a stable name, which the documentation explains."""

import ast
import io
import json
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from context_node.base.telemetry.logs import configure_logging

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = [ROOT / name / f"context_{name}" for name in ("node", "gateway", "operator")]
LEVELS = {"debug", "info", "warning", "error", "critical", "exception", "log"}


def names_in(path: Path) -> Iterator[str]:
    """The event of each call of a logger. The text of a call without one is returned instead."""
    source = path.read_text("utf-8")
    for call in ast.walk(ast.parse(source if "logger" in source else "")):
        if not isinstance(call, ast.Call):
            continue
        match call.func:
            case ast.Attribute(ast.Name("logger"), level) if level in LEVELS:
                yield parse_event(call)


def parse_event(call: ast.Call) -> str:
    for keyword in call.keywords:
        if keyword.arg == "extra" and isinstance(keyword.value, ast.Dict):
            for key, value in zip(keyword.value.keys, keyword.value.values, strict=True):
                if key is not None and constant(key) == "event":
                    return constant(value)
    return constant(call.args[0])


def constant(value: ast.expr) -> str:
    return value.value if isinstance(value, ast.Constant) else ast.unparse(value)


@pytest.mark.slow
def test_the_table_has_exactly_the_events_of_the_code() -> None:
    files = [path for package in PACKAGES for path in package.rglob("*.py")]
    found = {name for path in files for name in names_in(path)}
    found.remove("f'{self.name}_not_reloaded'")
    found |= {f"{name}_not_reloaded" for name in ("keys", "certificate", "cluster_secret")}
    assert {name for name in found if not re.fullmatch("[a-z_]+", name)} == set()
    table = (ROOT / "docs/reference/log-events.md").read_text("utf-8")
    rows = re.findall(r"^\| (`[^|]*) \|", table, re.MULTILINE)
    assert {name for row in rows for name in re.findall("`([a-z_]+)`", row)} == found


def test_a_sentence_for_people_does_not_change_the_name() -> None:
    root = logging.getLogger()
    handlers, level, out = root.handlers[:], root.level, io.StringIO()
    try:
        configure_logging("json", "info", out)
        fields = {"event": "peer_lost", "shard": 3}
        logging.getLogger("contextstore.x").warning("lost node %d", 2, extra=fields)
        configure_logging("console", "info", out)
        logging.getLogger("contextstore.x").warning("lost node %d", 2, extra=fields)
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)
    structured, plain = out.getvalue().splitlines()
    line = json.loads(structured)
    assert (line["event"], line["message"], line["shard"]) == ("peer_lost", "lost node 2", 3)
    assert plain.endswith("warning lost node 2 shard=3 event=peer_lost")
