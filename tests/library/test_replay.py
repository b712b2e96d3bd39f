"""`context-windows replay`: its bills follow the providers' rules, and its checks find faults."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from context_windows import Cache, fit
from context_windows.api.settings import read_settings
from context_windows.exports.files import open_conversations
from context_windows.formats.cache_marks import ANTHROPIC, OPENAI
from context_windows.replay import methods, scores
from context_windows.replay.prompt_caches import Block, BlockReader, Input, PromptCache

Json = dict[str, Any]
CLAUDE = "claude-opus-4-5"


def blocks(names: str, size: int = 1000) -> list[Block]:
    """A block for each letter. A capital is marked."""
    return [Block(name.lower().encode(), size, name.isupper()) for name in names]


@pytest.mark.parametrize(
    ("provider", "first", "second", "billed"),
    [
        (ANTHROPIC, "abc", "abcd", Input(4000)),
        (ANTHROPIC, "abC", "abcD", Input(4000, 3000, 1000)),
        (ANTHROPIC, "abC", "abxD", Input(4000, 0, 4000)),
        (ANTHROPIC, "aBC", "abxDe", Input(5000, 2000, 2000)),
        (ANTHROPIC, "Ab", "Ab", Input(2000)),
        (ANTHROPIC, "aB", f"ab{'x' * 18}Y", Input(21_000, 2000, 19_000)),
        (ANTHROPIC, "aB", f"ab{'x' * 19}Y", Input(22_000, 0, 22_000)),
        (OPENAI, "abc", f"abc{'x' * 30}", Input(33_000, 3000, 30_000)),
        (OPENAI, "abc", "abx", Input(3000, 0, 3000)),
        (OPENAI, "aBc", "abx", Input(3000, 2000, 1000)),
        (OPENAI, "aBCDEf", "abx", Input(3000, 0, 3000)),
        ("", "abc", "abx", Input(3000, 2000, 1000)),
    ],
)
def test_a_cache_serves_what_its_provider_would(
    provider: str, first: str, second: str, billed: Input
) -> None:
    cache = PromptCache(provider)
    cache.serve(blocks(first))
    assert cache.serve(blocks(second)) == billed


def test_some_models_cache_only_a_longer_beginning() -> None:
    request = [Block(b"a", 3_000, is_marked=True)]
    assert PromptCache("anthropic", "claude-sonnet-4-5").serve(request).written == 3_000
    assert PromptCache("anthropic", "claude-opus-4-5").serve(request).written == 0


def session(steps: int = 40) -> list[Json]:
    """One task, whose first result names the file that the last call needs."""
    messages: list[Json] = [
        {"role": "system", "content": "You mend programs. " * 300},
        {"role": "user", "content": "Find out why the nightly export fails, and then mend it."},
    ]
    for step in range(steps):
        path = "src/export_job.py" if step == steps - 1 else "."
        function = {"name": "read", "arguments": json.dumps({"path": path})}
        call = {"id": f"c{step}", "type": "function", "function": function}
        output = "See src/export_job.py" if step == 0 else f"line {step} of it. " * 60
        messages.append({"role": "assistant", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": f"c{step}", "content": output})
    return messages


def score(name: str, messages: list[Json], budget: int = 6_000) -> scores.Score:
    given = {"model": CLAUDE, "budget": budget, "policy": "agent", "format": "anthropic"}
    settings, found = read_settings(Cache(), cache_marks=True, **given), scores.Score()

    def price(used: Input) -> float:
        return used.total - 0.9 * used.read + 0.25 * used.written

    [*scores.Conversation(messages, settings, Cache()).replay(name, settings, price, found)]
    return found


def test_each_method_is_scored_by_what_its_windows_have() -> None:
    names = "ours", methods.FULL, methods.OLDEST, methods.CAREFUL, methods.IN_STEPS
    ours, full, oldest, careful, in_steps = (score(name, session()) for name in names)

    assert [each.faulty for each in (ours, full, careful, in_steps)] == [0] * 4
    assert oldest.faults.keys() == {scores.NO_SYSTEM}
    assert any(
        score(methods.OLDEST, session(), at).faults[scores.SPLIT] for at in range(3_000, 3_500, 25)
    )
    assert oldest.with_task < ours.with_task == careful.with_task == 40
    assert (ours.identifiers, ours.kept_identifiers, careful.kept_identifiers) == (1, 1, 0)
    assert max(ours.bill, in_steps.bill) < careful.bill / 2
    assert ours.perfect_bill <= ours.bill < 1.1 * ours.perfect_bill


def test_output_that_comes_as_a_users_message_is_no_task() -> None:
    messages = [{"role": "user", "content": "Mend the failing test of the parser in src/a_1.py."}]
    for _ in range(20):
        output = f"<returncode>0</returncode>{' word' * 900}"
        messages.append({"role": "assistant", "content": "Look.\n```bash\ncat src/a_1.py\n```"})
        messages.append({"role": "user", "content": output})
    careful, ours = score(methods.CAREFUL, messages), score("ours", messages)
    assert careful.with_task < ours.with_task == ours.calls == ours.identifiers == 20


def test_a_result_that_is_too_large_is_cut_and_a_call_that_is_counts_as_a_fault() -> None:
    messages = session(3)
    messages[3]["content"] = "word " * 9_000
    assert score(methods.CAREFUL, messages).faulty == 0
    assert score(methods.OLDEST, messages).faults[scores.EMPTY] == 1
    messages[2]["tool_calls"][0]["function"]["arguments"] = json.dumps({"text": "word " * 9_000})
    assert score("ours", messages).faults == {scores.OVER_BUDGET: 1}


def test_the_bill_of_our_policy_is_that_of_the_windows_of_fit() -> None:
    messages, cache, read = session(), PromptCache(ANTHROPIC, CLAUDE), 0
    reader = BlockReader("anthropic", CLAUDE, "claude-3-estimate")
    for end in range(2, len(messages), 2):
        window = fit(messages[:end], model=CLAUDE, budget=6_000, policy="agent", format="anthropic")
        read += cache.serve(reader.read(window)).read
    assert read == score("ours", messages).cached_tokens > 0


def test_a_session_of_pi_is_read_with_its_branches(tmp_path: Path) -> None:
    call = {"type": "toolCall", "id": "c", "name": "read", "arguments": {"path": "a"}}
    said: list[tuple[str | None, Json]] = [
        (None, {"role": "user", "content": "Read a."}),
        ("0", {"role": "assistant", "content": [{"type": "text", "text": "No."}]}),
        ("0", {"role": "assistant", "content": [call]}),
        ("2", {"role": "toolResult", "toolCallId": "c", "content": [{"text": "A"}]}),
        ("3", {"role": "bashExecution", "command": "ls"}),
    ]
    entries = [
        {"type": "message", "id": str(at), "parentId": parent, "message": message}
        for at, (parent, message) in enumerate(said)
    ]
    lines = map(json.dumps, [{"type": "session", "id": "s1"}, *entries])
    (tmp_path / "s.jsonl").write_text("\n".join(lines))

    with open_conversations(str(tmp_path / "s.jsonl")) as file:
        chat = file.next().conversation

    shape = [(each["parts"][0]["type"], each.get("parent")) for each in chat.messages]
    assert shape == [("text", None), ("text", None), ("tool_call", 1), ("tool_result", None)]
    assert (chat.id, chat.head_seq, chat.left_out.total()) == ("s1", 4, 1)


def replay(folder: Path, *words: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "context_windows", "replay", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_the_command_prints_a_table_draws_it_and_says_what_to_do(tmp_path: Path) -> None:
    pytest.importorskip("genai_prices", reason="needs the extra `replay`")
    (tmp_path / "chats").write_text(f'{json.dumps({"messages": session()})}\n{{"messages": 1}}\n')

    done = replay(tmp_path, "chats", "--budget", "6000", "--model", "gpt-5.6")

    assert done.stdout.startswith("40 calls of gpt-5.6 in 1 conversation\n"), done.stderr
    assert re.search(r"our agent +\$0\.\d\d +0\.\d\d +█+ +[\d.]+ % +0 +100\.0 % +100", done.stdout)
    assert "Keeps the task as often: " in done.stdout and "Left out chats, line 2" in done.stderr
    assert "our agent" in ElementTree.parse(tmp_path / "replay.svg").getroot().itertext()
    for words, advice in [
        (["missing"], "missing cannot be read"),
        (["chats", "--model", "mine"], "--prices"),
        (["chats", "--policy", "summarize"], "only a store"),
    ]:
        failed = replay(tmp_path, *words)
        assert failed.returncode == 1 and advice in failed.stderr
    assert not replay(tmp_path, "chats", "--model", "mine", "--prices", "1", "0.1", "1").returncode
