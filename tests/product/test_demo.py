"""The demo runs, and its validator finds each kind of broken window."""

import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[2]
SAMPLE = ROOT / "bench" / "sample_conversations.jsonl"
LIBRARIES = ROOT / "build" / "peers" / "windows" / "requirements.lock"
Message = dict[str, Any]


@pytest.fixture(scope="module")
def validator() -> ModuleType:
    path = ROOT / "bench" / "windows" / "window_validator.py"
    spec = importlib.util.spec_from_file_location("window_validator", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def message(role: str, *parts: Message, tokens: int = 10) -> Message:
    return {"role": role, "parts": list(parts), "token_count": tokens}


def text(content: str) -> Message:
    return {"type": "text", "text": content}


def tool_call(call_id: str) -> Message:
    return {"type": "tool_call", "tool_call_id": call_id, "name": "find", "input": {}}


def tool_result(call_id: str) -> Message:
    return {"type": "tool_result", "tool_call_id": call_id, "output": "here"}


SYSTEM = message("system", text("Be brief."))
CALL, RESULT = message("assistant", tool_call("a")), message("tool", tool_result("a"))


def test_w1_the_validator_finds_a_window_over_its_budget_without_the_flag(
    validator: ModuleType,
) -> None:
    seen = [
        validator.Seen([SYSTEM, CALL, RESULT]),
        validator.Seen([SYSTEM, CALL, RESULT], True),
        validator.Seen([SYSTEM]),
    ]
    tally = validator.validated(seen, 25, has_system=True, where="here")
    assert (tally.windows, tally.over_budget, tally.flagged) == (3, 1, 1)
    assert "30 tokens in a budget of 25" in tally.problems[0]


@pytest.mark.parametrize(
    ("messages", "split"),
    [
        ([CALL, RESULT], False),
        ([RESULT], True),
        ([CALL], True),
        ([RESULT, CALL], True),
        ([CALL, RESULT, CALL, RESULT], False),
        ([CALL, RESULT, RESULT], True),
        ([CALL, CALL, RESULT], True),
        ([SYSTEM], False),
    ],
)
def test_w2_the_validator_finds_a_call_without_its_result(
    validator: ModuleType, messages: list[Message], split: bool
) -> None:
    assert (
        validator.validated([validator.Seen(messages)], 1000, has_system=False, where="here").split
        == split
    )


def test_w3_the_validator_finds_a_lost_system_message(validator: ModuleType) -> None:
    seen = [validator.Seen([SYSTEM, CALL, RESULT]), validator.Seen([CALL, RESULT])]
    assert validator.validated(seen, 1000, has_system=True, where="here").lost_system == 1
    assert validator.validated(seen, 1000, has_system=False, where="here").lost_system == 0


def test_the_cached_share_is_the_prefix_in_common_with_the_last_window(
    validator: ModuleType,
) -> None:
    first = [message("user", text("a"), tokens=30), message("user", text("b"), tokens=10)]
    second = [first[0], message("user", text("c"), tokens=50)]
    tally = validator.validated(
        [validator.Seen(first), validator.Seen(second)], 100, has_system=False, where="here"
    )
    assert tally.mean_cached == 0.75
    assert tally.mean_used == pytest.approx(0.6)


def test_the_validator_finds_a_window_without_the_newest_question(validator: ModuleType) -> None:
    system, old, new = ({**SYSTEM, "seq": seq} for seq in (1, 2, 3))
    old["role"] = new["role"] = "user"
    windows = [system, old, new], [system, old], [system]
    seen = [validator.Seen(window, question_seq=3) for window in windows]
    tally = validator.validated(seen, 1000, has_system=True, where="here")
    assert (tally.lost_question, tally.only_system) == (2, 1)


def test_the_two_simple_methods_keep_the_newest_messages(validator: ModuleType) -> None:
    history = [message("user", text(str(number))) for number in range(30)]
    assert validator.keep_last(history, 20) == history[10:]
    assert validator.cut_oldest(history, 45) == history[26:]
    assert validator.cut_oldest(history, 5) == []


def run(script: str, *arguments: str) -> str:
    """The output of a benchmark, which must succeed."""
    command = [sys.executable, str(ROOT / "bench" / "windows" / script), *arguments]
    result = subprocess.run(
        command,
        capture_output=True,
        text=True,
        env=clean_environment(),
        timeout=240,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.slow
def test_the_demo_runs_and_shows_no_broken_window_of_context_store() -> None:
    """W1, W2, W3 over HTTP. The demo itself fails if one is broken."""
    options = ["--no-libraries", "--markdown", "--budgets", "300", "900"]
    printed = run("demo.py", "--data", str(SAMPLE), *options)
    lines = [line.strip("| ").split(" | ") for line in printed.splitlines() if line.startswith("|")]
    calls, turns = lines[: len(lines) // 2], lines[len(lines) // 2 :]
    assert (calls[0][0], turns[0][0]) == ("96 model calls", "48 user turns")
    for columns, _rule, ours, *naive in (calls, turns):
        assert columns[1:5] == [
            "over budget",
            "torn tool calls",
            "no question",
            "no system message",
        ]
        assert ours[0] == "Context Store"
        assert (ours[2], ours[4]) == ("0", "0")
        wrong = [row for row in naive if row[2] != "0" or row[4] != "0"]
        assert wrong, "the simple methods break no window of the sample"
    assert turns[2][1] == "0"


@pytest.mark.slow
@pytest.mark.skipif(
    not LIBRARIES.exists(),
    reason="needs LangChain and LlamaIndex in build/: `make demo` installs them",
)
def test_the_demo_shows_the_windows_of_langchain_and_llama_index() -> None:
    printed = run("demo.py", "--data", str(SAMPLE), "--budgets", "300")
    rows = [re.split(r"  +", line) for line in printed.splitlines()]
    langchain = [row for row in rows if row[0] == "LangChain trim_messages"]
    llama_index = [row for row in rows if row[0] == "LlamaIndex Memory"]
    assert (len(langchain), len(llama_index)) == (2, 2)
    for row in (*langchain, *llama_index):
        assert (row[2], row[4]) == ("0", "0"), "a torn call, or a window without system message"
    assert all(row[1] == "0" for row in langchain), "a window is over the budget"
    assert all(row[3] == "0" for row in llama_index), "a window has no question"
