"""The recipes of docs/using/memory.md run against a real node."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.nodes.contextstore_process import RunningNode, clean_environment, running_node

PAGE = (Path(__file__).resolve().parents[2] / "docs/using/memory.md").read_text(encoding="utf-8")
RECIPES = {
    section.partition("\n")[0]: "\n".join(blocks)
    for section in PAGE.split("\n## ")[1:]
    if (blocks := re.findall(r"```python\n(.*?)```", section, re.DOTALL))
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("recipes") / "data", "--shards", "2") as running:
        yield running


@pytest.mark.parametrize("title", RECIPES)
def test_a_recipe_runs(node: RunningNode, title: str, tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-c", RECIPES[title]],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        env=clean_environment(CONTEXTSTORE_URL=node.url),
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
