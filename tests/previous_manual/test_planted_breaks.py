"""The checks of the previous manual find what is removed from a copy of the product.

The copy is of release 0.5, so that no later change moves the lines that are planted here.
"""

import shutil
from pathlib import Path

import pytest

from support.machine.manual import ROOT
from support.previous_manual.blocks import read_manual
from support.previous_manual.breaks import Break, mismatches, missing_steps, read_breaks
from support.previous_manual.old_tests import EXTENSION, OldTests
from support.previous_manual.stage import UNACCOUNTED, account, problems_of_tests, static_failures
from support.releases.builds import source_of

STORE = "clients/python/contextstore/store.py"
CLUSTERS = "crds/contextstore.dev_contextclusters.yaml"

# Each has the failure that it must cause, a file, a text in it, and the replacement.
PLANTED = [
    ("python contextstore Context serve", STORE, "def serve(", "def serve_page("),
    ("python contextstore Context respond safe_tools", STORE, "safe_tools:", "harmless:"),
    ("python contextstore Store open_chat access follow", STORE, '"read", "follow"', '"read"'),
    ("python contextstore Store open_chat access (now required)", STORE, '] = "write",', "],"),
    (
        "python contextstore.frameworks.langgraph ContextStoreSaver",
        "clients/python/contextstore/frameworks/langgraph.py",
        "class ContextStoreSaver",
        "class Saver",
    ),
    (
        "python context_windows convert",
        "library/context_windows/__init__.py",
        '    "convert",\n',
        "",
    ),
    (
        "typescript contextstore-client/react useMessages",
        "clients/typescript/src/frameworks/react.ts",
        "useMessages }",
        "useMessages as useChatMessages }",
    ),
    (
        "typescript contextstore-client StoreOptions shutdownMs",
        "clients/typescript/src/store.ts",
        "shutdownMs?:",
        "graceMs?:",
    ),
    (
        "http POST /v1/contexts/{}/turns (body) hold_calls",
        "node/context_node/http/schema/bodies.py",
        "hold_calls",
        "held_calls",
    ),
    (
        "command backup prune --keep-last",
        "node/context_node/cli/backup/commands.py",
        '"--keep-last"',
        '"--keep-newest"',
    ),
    (
        "setting cors_origins",
        "node/context_node/base/config/settings.py",
        "cors_origins",
        "allowed_origins",
    ),
    ("helm watchNamespaces", "helm/contextstore/values.schema.json", "watchNamespaces", "watched"),
    (
        "resource contextstore.dev/v1alpha1 ContextCluster spec hibernate",
        CLUSTERS,
        " hibernate:",
        " sleep:",
    ),
    ("make chat", "Makefile", "\nchat:", "\ntalk:"),
    ("plugin finalize", "operator/kubectl-contextstore", "finalize", "finish"),
    ("word commit_mean_seconds", "node/context_node/server/metrics.py", "commit_mean_s", "mean_s"),
    # These keep their names.
    (
        "helm docs/operating/kubernetes.md:43",
        "helm/contextstore/values.yaml",
        "replicas: 2",
        "replicas: x",
    ),
    (
        "resource README.md:77 spec.tokenBudget",
        "crds/contextstore.dev_contextpolicies.yaml",
        " tokenBudget:\n",
        " tokenBudget:\n                  multipleOf: 7\n",
    ),
]


@pytest.fixture
def product(tmp_path: Path) -> Path:
    ignored = shutil.ignore_patterns(".*", "build", "node_modules", "tests", "docs")
    copy = shutil.copytree(source_of("0.5"), tmp_path / "product", ignore=ignored)
    if not (copy / EXTENSION).exists():
        shutil.copy(ROOT / EXTENSION, copy / EXTENSION)
    return copy


def plant(file: Path, old: str, new: str) -> None:
    text = file.read_text("utf-8")
    assert old in text, f"{file} lacks {old!r}"
    file.write_text(text.replace(old, new), "utf-8")


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.usefixtures("programs")
def test_each_kind_of_documented_name_is_missed(product: Path) -> None:
    for _, file, old, new in PLANTED:
        plant(product / file, old, new)
    plant(product / STORE, "def preview_policy(", "def preview(")  # The manual does not show it.
    source = source_of("0.5")

    failures = static_failures(read_manual(source), source, product)

    assert [failure for failure, *_ in PLANTED if failure not in failures] == [], [*failures]
    assert [failure for failure in failures if "preview" in failure] == []


@pytest.mark.slow
@pytest.mark.full
def test_the_old_tests_run_the_new_product_and_its_upgrade_steps(
    product: Path, tmp_path: Path
) -> None:
    plant(product / STORE, "def switch_branch(", "def switch(")
    plant(product / "node/context_node/http/handlers/contexts.py", '"/fork"', '"/copy"')
    for file in product.glob("node/context_node/**/*.py"):  # The old tests import this internal.
        file.write_text(file.read_text("utf-8").replace("ERROR_STATUS", "STATUSES"), "utf-8")
    source = source_of("0.5")
    old = OldTests(source, read_manual(source), product, tmp_path / "old")
    recipe = "tests/product/test_recipes.py::test_a_recipe_runs[{}]".format
    branches, erasure = recipe("chat.md: Edit and regenerate"), recipe("chat.md: Erase a message")
    recall = recipe("memory.md: Recall")
    curl = "tests/product/test_docs.py::test_every_example_of_the_api_pages_works"
    breaks = [
        Break([branches], "Call `switch`.", edits={"chat.switch_branch(": "chat.switch("}),
        Break([erasure], "Call `copy`.", edits={"chat.fork()": "chat.copy()"}),
        Break([recall], "Do nothing."),
    ]

    assert problems_of_tests(old, [branches, erasure, recall, curl], breaks) == [
        f'"{curl}" fails, and is not listed: see above',
        f'"{recall}" is listed, and does not fail',
        f'"{erasure}" fails in spite of its edits',
    ]
    run = {block.place for block in old.blocks_run()}
    assert "docs/using/memory.md:50" in run and "docs/using/memory.md:11" not in run


def test_a_failure_must_be_listed_and_a_listed_break_must_fail() -> None:
    breaks = [Break(["python *Turn append window", "helm gone", "tests/a.py::b"], "Leave it out.")]
    failures = {"python contextstore AsyncTurn append window": "", "command tail": "see its help"}
    assert mismatches(failures, breaks, of_tests=False) == [
        '"command tail" fails, and is not listed: see its help',
        '"helm gone" is listed, and does not fail',
    ]


def test_a_step_counts_only_in_a_section_after_the_previous_release() -> None:
    changelog = "# Changelog\n## Unreleased\n- Leave\n  it out.\n## 0.5.0 - 2027\n- Call `serve`."
    breaks = [Break(["a"], "Leave it out."), Break(["b"], "Call `serve`.")]
    assert missing_steps(breaks, changelog, "0.5") == ["Call `serve`."]


@pytest.mark.parametrize("fields", ['fails = ["a"]', 'fails = ["tests/a"]\nnot_shown = "A word."'])
def test_a_break_needs_its_step(fields: str, tmp_path: Path) -> None:
    (file := tmp_path / "breaks.toml").write_text(f"[[breaks]]\n{fields}")
    with pytest.raises(ValueError, match="`step`"):
        read_breaks(file)


def test_a_block_without_a_check_or_a_reason_is_reported(tmp_path: Path) -> None:
    page = "```sh\ncontextstore list\n```\n1. Then:\n   ```ruby\n   1\n   ```\n```\nDone.\n```\n"
    (tmp_path / "README.md").write_text(page)
    groups = account(read_manual(tmp_path), set(), {"output": [r"^\S+ \n"]})
    assert {name: [block.line for block in blocks] for name, blocks in groups.items()} == {
        "run": [],
        "checked statically": [1],
        "output": [8],
        UNACCOUNTED: [5],
    }
