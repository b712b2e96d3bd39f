"""`contextstore usage` and the erasure of usage, against a real node."""

import csv
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from context_node.cli import privacy
from context_node.cli.commands import main
from contextstore import Store
from support.machine.manual import block_with
from support.nodes.processes import RunningNode, run_command, running_node

pytestmark = pytest.mark.slow

HOSTILE = "=1+1", " @SUM(A1)", "a;=2", "\t-3", "x\x1b[2J\ny\u202e"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("usage"), "--shards", "2") as running:
        for user, tokens in ("ann", 1_000), ("bob", 2_000_000):
            answer(running, "acme", user, tokens)
        for position, name in enumerate(HOSTILE):
            answer(running, "odd", name, 100 - position)
        yield running


def answer(node: RunningNode, account: str, user: str, tokens: int) -> None:
    question = {"id": "q", "role": "user", "content": "Hello"}
    usage = {"model": "m", "input_tokens": tokens, "output_tokens": 10}
    with Store(node.url) as store:
        chat = store.context(f"{account}-{tokens}", metadata={"user": user})
        with chat.turn(question, account=account) as turn:
            turn.append({"role": "assistant", "content": "Hi.", "usage": usage})


def output(node: RunningNode, *arguments: str) -> str:
    result = run_command(*arguments, "--url", node.url)
    assert result.returncode == 0, result.stderr
    return result.stdout.decode()


def test_the_heaviest_users_of_an_account_come_first(node: RunningNode, tmp_path: Path) -> None:
    (prices := tmp_path / "prices.json").write_text('{"m": {"input": 2, "output": 10}}')

    assert output(node, "usage", "--account", "acme", "--prices", str(prices)).splitlines() == [
        "USER   ANSWERS      INPUT  CACHED  OUTPUT  ESTIMATED    COST",
        "bob          1  2,000,000       0      10          0  4.0001",
        "ann          1      1,000       0      10          0  0.0021",
        "total        2  2,001,000       0      20          0  4.0022",
    ]


def test_a_name_is_never_a_formula_or_a_control_sequence(node: RunningNode) -> None:
    as_csv = output(node, "usage", "--account", "odd", "--csv")
    table = output(node, "usage", "--account", "odd")

    names = [row["user"] for row in csv.DictReader(as_csv.splitlines())]
    assert names == ["'=1+1", "' @SUM(A1)", "a;=2", "\\t-3", "x\\x1b[2J\\ny\\x202e"]
    assert '"a;=2"' in as_csv
    assert len(table.splitlines()) == 7 and table.replace("\n", "").isprintable()


def test_the_manuals_commands_run(node: RunningNode) -> None:
    lines = block_with("contextstore usage", "docs/using/plans.md", "sh").splitlines()
    today, past = (output(node, *line.partition(">")[0].split()[1:]) for line in lines)

    assert today.startswith("USER") and past.startswith('"account","answers"')
    assert len(past.splitlines()) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("--per", "day", "--since", "2026-05-01"),
        ("--since", "May"),
        ("--time-zone", "Berlin"),
        ("--account", ""),
        ("--prices", "missing.json"),
    ],
    ids=" ".join,
)
def test_a_wrong_option_is_named(node: RunningNode, arguments: tuple[str, ...]) -> None:
    result = run_command("usage", *arguments, "--url", node.url)
    assert result.returncode == 2 and arguments[0] in result.stderr.decode()


def test_usage_stays_until_its_user_or_its_account_is_erased(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answers(*selector: str) -> int:
        report = json.loads(output(node, "usage", "--account", "gone", "--json", *selector))
        return int(report["total"]["answers"])

    answer(node, "gone", "cy", 5)
    output(node, "erase", "--where", "user=cy", "--yes", "--keep-usage")
    assert answers("--user", "cy") == 1
    assert "the user's usage" in output(node, "erase", "--where", "user=cy", "--dry-run")
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(privacy, "sys", terminal)
    words = "erase", "--where", "user=cy", "--url", node.url
    assert "the user's usage" in CliRunner().invoke(main, words, input="y\n").output
    assert (answers("--user", "cy"), answers()) == (0, 1)
    assert output(node, "erase-account", "gone", "--yes") == "Erased the usage of gone.\n"
    assert answers() == 0
