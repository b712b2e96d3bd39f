"""The page about sizing agrees with its calculator, and the calculator's clusters are large
enough."""

import importlib
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from context_operator.resources.spec import parse_cluster

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"

pytestmark = pytest.mark.skipif(
    shutil.which("node") is None, reason="needs Node.js: apt-get install nodejs"
)


@pytest.fixture
def calculator(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(ROOT / "bench" / "sizing"))
    return importlib.import_module("calculator")


def test_the_tables_have_the_figures_of_the_calculator(calculator: Any) -> None:
    page = (DOCS / "operating" / "sizing.md").read_text(encoding="utf-8")
    advice = "run `.venv/bin/python bench/sizing/calculator.py`"
    assert calculator.written(page, "typical") == calculator.typical_table(), advice
    assert calculator.written(page, "costs") == calculator.costs_table(), advice


def test_a_cluster_bears_its_load_while_a_node_is_unreachable(calculator: Any) -> None:
    for load in calculator.TYPICAL.values():
        found = calculator.call("size", load)
        if found["nodes"] == 1:
            continue
        used = calculator.use(load, found["nodes"] - 1)
        assert used["cores"] < found["cores"]
        assert used["memory"] < found["memory"]


@pytest.mark.slow
def test_more_of_anything_never_needs_less(calculator: Any) -> None:
    load = calculator.TYPICAL["agents"]
    before = calculator.call("size", load)
    for name in load:
        after = calculator.call("size", {**load, name: 3 * load[name]})
        # The same data on more nodes is less on each of them.
        for what in ("nodes", "shards") + ("disk",) * (after["nodes"] == before["nodes"]):
            assert after[what] >= before[what], name


def test_the_spec_for_kubernetes_has_the_calculated_size(calculator: Any) -> None:
    load = calculator.TYPICAL["many agents"]
    found = calculator.call("size", load)
    resource = yaml.safe_load(calculator.call("resource", load))
    spec = parse_cluster({"metadata": {"name": "demo", "namespace": "apps"}, **resource}).spec
    assert (spec.replicas, spec.shards.count) == (found["nodes"], found["shards"])
    assert spec.shards.replication_factor == load["replicas"]
    assert spec.storage.size == f"{found['disk'] // 2**30}Gi"
    assert spec.archive.tail_keep == load["keep"]


@pytest.mark.slow
@pytest.mark.skipif(
    shutil.which("chromium") is None, reason="needs chromium: apt-get install chromium"
)
def test_the_page_shows_the_result_in_a_browser(calculator: Any, tmp_path: Path) -> None:
    shutil.copy(DOCS / "operating" / "sizing.js", tmp_path)
    page = tmp_path / "sizing.html"
    (form,) = (
        part
        for part in (DOCS / "operating" / "sizing.md").read_text(encoding="utf-8").split("\n\n")
        if "<script" in part
    )
    page.write_text(form)
    command = ["chromium", "--headless", "--no-sandbox", "--disable-gpu", "--dump-dom"]
    command += [f"--user-data-dir={tmp_path / 'profile'}", page.as_uri()]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    fields = {name: value for name, (_, value) in calculator.call("FIELDS").items()}
    for name, value in calculator.call("describe", fields).items():
        assert f"<span>{name}</span><strong>{value}</strong>" in shown
