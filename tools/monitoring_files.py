"""Writes alerts and a dashboard for plain nodes, and the chart's and the operator's dashboard."""

import json
import sys
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from context_operator.resources import alerts
from dashboard import build

ROOT = Path(__file__).resolve().parent.parent
NODE = "http://127.0.0.1:4000"

ALERTS_HEADER = f"""\
# Alerts for Context Store. Prometheus reads this file through `rule_files`.
#
# The links lead to the runbook that every node serves. Replace {NODE} by an address
# at which you reach one of your nodes. The first rule has the age, in seconds, at which the last
# backup is overdue.
"""


def files() -> dict[str, str]:
    """The content of each file, by its path in the repository."""
    groups = {"groups": [{"name": "contextstore", "rules": alerts.rules(f"{NODE}/runbook")}]}
    rules = yaml.safe_dump(groups, sort_keys=False, width=1000)
    folder, with_operator = "docs/operating/prometheus", _text(build(has_operator=True))
    return {
        f"{folder}/alerts.yml": f"{ALERTS_HEADER}{rules}",
        f"{folder}/dashboard.json": _text(build(has_operator=False)),
        "helm/contextstore/dashboards/overview.json": with_operator,
        "operator/context_operator/resources/dashboard.json": with_operator,
    }


def _text(shown: dict[str, Any]) -> str:
    """JSON with a line for each tile and each row."""
    panels = ",\n".join(json.dumps(panel, sort_keys=True) for panel in shown["panels"])
    text = json.dumps({**shown, "panels": "@"}, indent=1, sort_keys=True)
    return text.replace('"@"', f"[\n{panels}\n]") + "\n"


def main() -> int:
    for path, content in files().items():
        (ROOT / path).parent.mkdir(exist_ok=True)
        (ROOT / path).write_text(content, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
