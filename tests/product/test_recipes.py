"""The recipes of the manual run against a real node."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from support.nodes.processes import RunningNode, clean_environment, running_node

USING = Path(__file__).resolve().parents[2] / "docs/using"
RECIPES = {
    f"{page}: {section.splitlines()[0]}": "\n".join(blocks)
    for page in ("chat.md", "memory.md", "requests.md")
    for section in (USING / page).read_text("utf-8").split("\n## ")
    if not section.startswith("Test your app")  # clients/test_testing_recipes.py runs its files.
    and (blocks := re.findall(r"```python\n(.*?)```", section, re.DOTALL))
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("recipes") / "data", "--shards", "2") as running:
        yield running


@pytest.mark.sampled
@pytest.mark.parametrize("title", RECIPES)
def test_a_recipe_runs(
    node: RunningNode, title: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with patch.dict(os.environ, clean_environment(CONTEXTSTORE_URL=node.url), clear=True):
        exec(compile(RECIPES[title], title, "exec"), {"__name__": "__main__"})
