"""`context-windows replay`: its bills follow the providers' rules, and its checks find faults."""

import json
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from context_windows import Cache, fit
from context_windows.api.settings import Arguments, Settings, read_settings
from context_windows.compaction.history_replay import Replay
from context_windows.formats.writing.cache_breakpoints import ANTHROPIC, OPENAI, breakpoint_provider
from context_windows.readers.files import Conversation, open_conversations
from context_windows.readers.transcripts import AppCompaction
from context_windows.replay import methods, scores
from context_windows.replay.methods import AS_IT_RAN, CLEARING, NEWEST_HALF, SUMMARIES
from context_windows.replay.prices import Prices, Rates, read_prices
from context_windows.replay.prompt_caches import (
    CACHE_LIFETIME_MS,
    Block,
    BlockReader,
    Input,
    PromptCache,
)
from context_windows.replay.recordings import Recording
from context_windows.replay.samples import Sample
from context_windows.window.items import Item, timestamp

Json = dict[str, Any]
SONNET = "claude-sonnet-4-5"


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
    request = [Block(b"a", 3_000, has_breakpoint=True)]
    assert PromptCache("anthropic", "claude-sonnet-4-5").serve(request).written == 3_000
    assert PromptCache("anthropic", "claude-opus-4-5").serve(request).written == 0


def test_a_pause_empties_the_cache_except_for_the_apps_own_prompt() -> None:
    cache = PromptCache(ANTHROPIC, prompt_tokens=500)
    cache.serve(blocks("aB"), at_ms=1)
    assert cache.serve(blocks("abC"), 1 + CACHE_LIFETIME_MS) == Input(3500, 2500, 1000)
    assert cache.serve(blocks("abcD"), 2 + 2 * CACHE_LIFETIME_MS) == Input(4500, 500, 4000)


@pytest.mark.slow
def test_a_request_has_the_list_price_of_its_size() -> None:
    listed = pytest.importorskip("genai_prices", reason="needs the extra `replay`")
    for total in 900, 200_000, 200_001:
        usage = listed.Usage(
            input_tokens=total, cache_read_tokens=500, cache_write_tokens=300, output_tokens=70
        )
        dollars = float(listed.calc_price(usage, SONNET).total_price)
        assert read_prices(SONNET, None).of(Input(total, 500, 300), 70) == pytest.approx(dollars)


def user(text: str, **more: Any) -> Json:
    return {"role": "user", "content": text, **more}


def step(id: str, arguments: Any, output: str = "Done.") -> list[Json]:
    call = {"type": "tool_call", "tool_call_id": id, "name": "tool", "input": arguments}
    result = {"type": "tool_result", "tool_call_id": id, "output": output}
    return [{"role": "assistant", "parts": [call]}, {"role": "tool", "parts": [result]}]


def work(steps: int, name: str = "w") -> list[Json]:
    """Steps of about 400 tokens that need nothing."""
    return [each for n in range(steps) for each in step(f"{name}{n}", {}, f"row {n} of it. " * 60)]


def session(steps: int = 20) -> list[Json]:
    system = {"role": "system", "content": "You mend programs. " * 250}
    return [system, user("Find out why the nightly export fails."), *work(steps)]


def settings_for(budget: int, policy: Any = "last_n", model: str = SONNET) -> Settings:
    format = "anthropic" if model.startswith("claude") else "openai"
    return read_settings(Cache(), model=model, budget=budget, policy=policy, format=format)


def score(
    name: str, messages: list[Json], settings: Settings | None = None, **more: Any
) -> scores.Score:
    """Its bill is in uncached tokens."""
    settings = settings or settings_for(4_000)
    recording = Recording(Conversation("c", messages, **more), settings, Cache())
    return scores.replay(recording, name, settings, Prices("", Rates(1e6, 1e5, 1.25e6, 5e6)))


LINE = 'total = price("net") * quantity'
PATCH = f"*** Begin Patch\n*** Update File: a\n@@\n-\t{LINE}\n+\tnever seen before\n*** End Patch"


@pytest.mark.parametrize(
    "arguments",
    [
        {"old_string": f"    {LINE}\n}}", "new_string": "x"},
        {"edits": [{"old_string": LINE, "new_string": "x"}]},
        {"oldText": LINE, "newText": "x"},
        {"diff": f"------- SEARCH\n{LINE}\n=======\nx\n+++++++ REPLACE"},
        PATCH,
        {"command": ["bash", "-lc", f"apply_patch <<'EOF'\n{PATCH}\nEOF"]},
        f"await tools.apply_patch({json.dumps(PATCH)});",
    ],
)
def test_an_edit_whose_text_has_left_is_lost_and_the_text_is_read_again(arguments: Any) -> None:
    read = step("read", {}, json.dumps({"output": f"7\t{LINE}\n"}))
    messages = [user("Mend it."), *read, *work(6), *step("a", arguments), *step("b", arguments)]
    small, large = (score(NEWEST_HALF, messages, settings_for(at)) for at in (2_000, 9_000))
    assert (small.edits, small.lost_edits, small.reads) == (2, 1, 1)
    assert (large.edits, large.lost_edits, large.reads) == (2, 0, 0)


def test_a_read_is_billed_and_is_appended_to_our_window(monkeypatch: pytest.MonkeyPatch) -> None:
    appended: list[Item] = []
    append_next = Replay.append_next

    def watched(replay: Replay, history: Sequence[Item]) -> bool:
        appended.append(history[replay.count])
        return append_next(replay, history)

    start = [user("Mend it."), *step("read", {}, "See src/export_job.py"), *work(12)]
    other = score("ours", [*start, *step("a", {"path": "src/unseen_job.py"})])
    monkeypatch.setattr(Replay, "append_next", watched)
    lost = score("ours", [*start, *step("a", {"path": "src/export_job.py"})])

    assert (lost.reads, lost.edits, other.reads) == (1, 0, 0)
    assert lost.bill > other.bill + 5 * scores.READ_CALL_TOKENS
    assert [item.seq for item in appended] == [*range(1, len(start) + 3)]
    assert b"See src/export_job.py" in appended[-1].body


def todo_list(name: str, field: str, status: str) -> Json:
    items = [("Write the parser", status), ("Read the issue", "completed")]
    return {name: [{field: text, "status": each} for text, each in items]}


@pytest.mark.parametrize(
    ("made", "updated"),
    [
        (todo_list("todos", "content", "pending"), todo_list("todos", "content", "completed")),
        (todo_list("plan", "step", "in_progress"), todo_list("plan", "step", "completed")),
        ({"subject": "Write the parser"}, {"taskId": "7", "status": "completed"}),
        ['tools.update_plan({plan: [{step: "Write the parser", status: "pending"}]})'] * 2,
    ],
)
def test_an_open_todo_item_that_has_left_is_counted(made: Any, updated: Any) -> None:
    messages = [user("Go."), *step("a", made, "Task #7 created"), *work(6), *step("b", updated)]
    half, cleared = (score(name, messages, settings_for(2_000)) for name in (NEWEST_HALF, CLEARING))
    assert (half.todos, half.lost_todos, half.reads) == (1, 1, 0)
    assert (cleared.todos, cleared.lost_todos) == (1, 0)


@pytest.mark.parametrize(
    ("later", "is_kept"),
    [
        (user("Earlier:\nuser: Never push\n to main", metadata={"typed": False}), True),
        (user("Never push to mainline", metadata={"typed": False}), False),
        (user("<returncode>0</returncode>"), False),
    ],
)
def test_a_typed_message_is_kept_if_the_window_has_its_words(later: Json, is_kept: bool) -> None:
    start = [user("Never push to main"), *work(1, "v"), user("Go on."), *work(6), later]
    before, after = (
        score(NEWEST_HALF, messages, settings_for(2_000))
        for messages in (start, start + step("a", {}))
    )
    assert (after.typed - before.typed, after.kept_typed - before.kept_typed) == (2, 1 + is_kept)


def test_the_log_ran_with_its_own_compactions_and_what_they_dropped_is_no_loss() -> None:
    messages = [user("Mend it."), *step("read", {}, LINE), *work(12)]
    own = [AppCompaction(len(messages), [user("A summary.", metadata={"typed": False})])]
    messages += [*step("edit", {"old_string": LINE}), *work(9, "v")]

    full, real = score(AS_IT_RAN, messages), score(AS_IT_RAN, messages, compactions=own)
    half = score(NEWEST_HALF, messages, compactions=own)

    assert real.tokens < 0.6 * full.tokens
    assert (full.edits, real.edits, half.edits, half.reads) == (1, 0, 0, 0)
    assert (full.typed, half.typed) == (23, 13)


def test_the_times_of_the_messages_expire_the_cache() -> None:
    def timed(gap_ms: int) -> list[Json]:
        times = (timestamp(10**12 + at * gap_ms) for at in range(99))
        return [each | {"inserted_at": next(times)} for each in session(5)]

    assert score(AS_IT_RAN, timed(1_000)) == score(AS_IT_RAN, session(5))
    assert score(AS_IT_RAN, timed(CACHE_LIFETIME_MS)).cached_tokens == 0


def test_the_apps_own_prompt_is_billed_as_cached_outside_the_budget() -> None:
    messages, first = session(), score(NEWEST_HALF, session(1)).tokens
    messages[2] |= {"usage": {"input_tokens": first + 30_000, "output_tokens": 5}}
    bare, prompted = score(NEWEST_HALF, session()), score(NEWEST_HALF, messages)
    assert prompted.bill - bare.bill == pytest.approx(20 * 3_000)
    assert prompted.faulty == 0


def test_of_the_rivals_only_clearing_outgrows_the_budget_and_a_summary_is_billed() -> None:
    half, cleared, summed = (score(name, session(40)) for name in methods.RIVALS)
    assert half.faulty == summed.faulty == cleared.split == 0 < cleared.over_budget
    assert half.kept_typed == summed.kept_typed == half.typed == 40
    assert summed.bill > half.bill + 3 * 5 * 500


def test_a_result_that_is_too_large_is_cut_and_a_call_that_is_counts_as_a_fault() -> None:
    for name in NEWEST_HALF, SUMMARIES:
        assert score(name, [user("Go."), *step("a", {}, "word " * 5_000), *work(2)]).faulty == 0
        assert score(name, [user("Go."), *step("a", "word " * 5_000), *work(2)]).over_budget == 1


def test_a_result_without_its_call_counts_as_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(methods, "ours", lambda _: lambda history: history[-3:])
    assert score("ours", session(5)).split == 3


@pytest.mark.sampled
@pytest.mark.parametrize("model", [SONNET, "gpt-5.6", "gpt-5.2"])
@pytest.mark.parametrize("policy", [Arguments().policy, "agent"])
def test_our_bill_is_that_of_the_requests_that_fit_writes(model: str, policy: str) -> None:
    """With a long task, a second question, and more calls at once than Claude looks back."""
    messages, wide = session(9), [step(f"p{n}", {}) for n in range(12)]
    messages[1] = user("Mend the nightly export. " * 180)
    messages += [{"role": "assistant", "content": "Mended."}, user("Now test it.")]
    messages += [{"role": "assistant", "parts": [each[0]["parts"][0] for each in wide]}]
    messages += [*(each[1] for each in wide), *work(12, "v")]
    settings, known = settings_for(7_000, policy, model), Cache()
    cache = PromptCache(breakpoint_provider(settings.format, settings.model), model)
    reader = BlockReader(settings.format, model, settings.tokenizer)
    given = {"model": model, "budget": 7_000, "policy": policy, "format": settings.format}

    ends = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
    requests = (fit(messages[:end], cache=known, cache_marks=True, **given) for end in ends)
    billed = [cache.serve(reader.read(each.request)) for each in requests]
    ours = score("ours", messages, settings)

    # A request joins neighbouring messages of one role, which saves four tokens for each.
    assert ours.tokens == pytest.approx(sum(each.total for each in billed), rel=0.01)
    assert ours.cached_tokens == pytest.approx(sum(each.read for each in billed), rel=0.01)
    assert ours.tokens < score(AS_IT_RAN, messages, settings).tokens


def test_a_sample_is_drawn_from_the_long_conversations_of_a_folder(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    turn = [user("Hi"), {"role": "assistant", "content": "Hello"}]
    chats = [{"id": str(n), "messages": turn * (1 + n % 2)} for n in range(40)]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, chats)))
    (tmp_path / "other.json").write_text('{"theme": "dark"}')
    some, every = Sample([str(tmp_path)], 2, 10), Sample([str(tmp_path)], 2, None)

    drawn = [int(each.chat.id) for each in some]

    assert len(drawn) == 5 and drawn != [1, 3, 5, 7, 9] and some.is_partial
    assert drawn == [int(each.chat.id) for each in some]
    assert (len([*every]), every.short, every.is_partial) == (20, 20, False)
    assert "other.json" in capsys.readouterr().err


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


def replay(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "context_windows", "replay", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.full
def test_the_command_prints_a_table_draws_it_and_says_what_to_do(tmp_path: Path) -> None:
    pytest.importorskip("genai_prices", reason="needs the extra `replay`")
    (tmp_path / "chats").write_text(f'{json.dumps({"messages": session(40)})}\n{{"messages": 1}}\n')
    ours = f"our {Arguments().policy}"

    done = replay(tmp_path, "chats", "--budget", "4000", "--model", "gpt-5.6")

    assert done.stdout.startswith("40 calls of gpt-5.6 in 1 conversation\n"), done.stderr
    assert re.search(
        rf"{ours} +\$0\.\d\d +\d\.\d\d +[\d.]+-[\d.]+ +- +- +[\d.]+ % +0 +0", done.stdout
    )
    assert '"clear old results" is over the budget in' in done.stdout
    assert "Left out chats, line 2" in done.stderr
    assert ours in ElementTree.parse(tmp_path / "replay.svg").getroot().itertext()
    for words, advice in [
        (["missing"], "missing cannot be read"),
        (["chats", "--model", "mine"], "--prices"),
        (["chats", "--policy", "summarize"], "only a store"),
        (["chats", "--min-tokens", "50000"], "No conversation has at least"),
    ]:
        failed = replay(tmp_path, *words)
        assert failed.returncode == 1 and advice in failed.stderr
    assert not replay(tmp_path, "chats", "--model", "mine", "--prices", "1", "0.1", "1").returncode


@pytest.mark.slow
@pytest.mark.full
def test_several_processes_give_the_same_json_for_several_policies(tmp_path: Path) -> None:
    pytest.importorskip("genai_prices", reason="needs the extra `replay`")
    for steps in 15, 20, 25:
        (tmp_path / f"{steps}.jsonl").write_text(json.dumps({"messages": session(steps)}))
    words = ".", "--budget=4000", "--json", "--policy=last_n", "--policy=agent"

    one, two = (json.loads(replay(tmp_path, *words, f"--jobs={n}").stdout) for n in (1, 2))

    assert one == two and len(one["conversations"]) == 3 and not one["is_sample"]
    assert [row["method"] for row in one["totals"]][-2:] == ["our last_n", "our agent"]
    assert all(row["ratio_min"] <= row["ratio"] <= row["ratio_max"] for row in one["totals"])
    assert "This is a random sample. Add --all" in replay(tmp_path, ".", "--sample=1").stdout
    (tmp_path / "settings.json").write_text('{"theme": "dark"}')
    assert "Left out: settings.json: No conversation was found." in replay(tmp_path, ".").stderr


@pytest.mark.slow
def test_the_longest_copy_of_each_session_is_extracted_from_a_repository(tmp_path: Path) -> None:
    a, b = '{"sessionId": "session-a"}\n', '{"sessionId": "session-b"}\n'
    logs = {"1/full.jsonl": a * 2, "2/full.jsonl": a, "2/full.jsonl.001": a * 2, "3/full.jsonl": b}
    for path, text in logs.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text)
    git = "git", "-c", "user.name=A", "-c", "user.email=a@example.com"
    for words in "init -qb entire/checkpoints/v1", "add .", "commit -qm Logs":
        subprocess.run([*git, *words.split()], cwd=tmp_path, check=True)

    script = Path(__file__).parents[2] / "bench/windows/agent_logs.py"
    options = "--data=.", "--out=out", "--extract-only"
    subprocess.run([sys.executable, script, *options], cwd=tmp_path, check=True)

    found = {path.stem: path.read_text() for path in (tmp_path / "out").iterdir()}
    assert found == {"session-a": a * 3, "session-b": b}
