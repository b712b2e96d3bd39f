"""Each call of a model is counted once, by an estimate if its provider reports no usage."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from support.api.account_calls import usage as account_usage
from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served
from support.turns.outputs import Json

WINDOW = {"format": "openai"}
WORDS = "word " * 100
QUESTION = "q " + "more " * 200
REPORTED = {"input_tokens": 700, "output_tokens": 70}


@asynccontextmanager
async def talking(tmp_path: Path) -> AsyncIterator[Talk]:
    async with served(tmp_path) as node:
        yield Talk(node)


def said(text: str, **fields: Any) -> list[Json]:
    return [{"role": "assistant", "content": text, **fields}]


async def booked(talk: Talk) -> tuple[int, int, int]:
    """Return the calls, and the hundreds of input and output tokens."""
    total = (await talk.one.ask("GET", "/usage"))["total"]
    return total["calls"], round(total["input_tokens"] / 100), round(total["output_tokens"] / 100)


async def estimated_seqs(talk: Talk) -> list[int]:
    stored = await talk.stored()
    return [message["seq"] for message in stored if message["metadata"].get("usage_estimated")]


async def stream(talk: Talk, text: str) -> None:
    progress = {"context_id": talk.id, "token": "q", "text": text}
    await talk.one.ask("POST", "/live", {"turns": [progress]})


@pytest.mark.sampled
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"ending": "failed"},
        {"ending": "abandoned"},
        {"ending": "stopped"},
        {"finish_reason": "length"},
        {"withdraw": "answer", "error": "No.", "ending": "failed"},
        {"withdraw": "question", "error": "No.", "ending": "failed"},
    ],
    ids=str,
)
async def test_an_answer_without_a_usage_is_booked_as_a_whole_one(
    tmp_path: Path, fields: Json
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", said(WORDS), **fields)

        assert await booked(talk) == (1, 2, 1)
        assert await estimated_seqs(talk) == [2]


async def test_a_reported_usage_is_kept(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", said(WORDS, usage=REPORTED))

        assert await booked(talk) == (1, 7, 1)
        assert await estimated_seqs(talk) == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "fields",
    [
        {"ending": "failed", "refusal": {"status": 400, "body": "Your prompt was flagged."}},
        {"ending": "failed"},
        {"ending": "abandoned"},
        {"withdraw": "question", "error": "No.", "ending": "failed"},
    ],
    ids=str,
)
async def test_a_request_that_no_model_has_begun_counts_nothing(
    tmp_path: Path, fields: Json
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", **fields)

        assert await booked(talk) == (0, 0, 0)


@pytest.mark.slow
async def test_a_message_that_no_window_has_preceded_is_not_estimated(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION)
        await talk.write("q", said(WORDS))
        await talk.ask("next", window=WINDOW)
        await talk.write("next", [MODEL.calls("", ["a"])[0] | {"usage": REPORTED}])
        await talk.write("next", MODEL.results({"a": "Done."}))
        await talk.write("next", said("The app says this."))

        assert await booked(talk) == (1, 7, 1)


@pytest.mark.slow
async def test_each_step_is_counted_with_its_own_window(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", MODEL.calls(WORDS, ["a"]))
        await talk.write("q", MODEL.results({"a": WORDS * 3}), window=WINDOW)
        await stream(talk, WORDS)
        await talk.write("q", ending="failed")

        assert await booked(talk) == (2, 9, 2)
        assert await estimated_seqs(talk) == [2, 4]


@pytest.mark.slow
@pytest.mark.parametrize(("usage", "expected"), [(REPORTED, (1, 7, 1)), (None, (1, 9, 2))])
async def test_a_frameworks_steps_are_estimated_unless_its_last_has_their_usage(
    tmp_path: Path, usage: Json | None, expected: tuple[int, int, int]
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", MODEL.calls(WORDS, ["a"]), more=True)
        await talk.write("q", MODEL.results({"a": WORDS * 3}), more=True)
        await talk.write("q", said(WORDS, usage=usage))

        assert await booked(talk) == expected


@pytest.mark.slow
async def test_a_frameworks_broken_step_is_estimated_after_reported_ones(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", [MODEL.calls("", ["a"])[0] | {"usage": REPORTED}], more=True)
        await talk.write("q", MODEL.results({"a": WORDS}), more=True)
        await talk.write("q", said(WORDS), ending="failed")

        calls, _, output = await booked(talk)
        assert (calls, output, await estimated_seqs(talk)) == (2, 2, [4])


@pytest.mark.slow
@pytest.mark.parametrize(("usage", "expected"), [(REPORTED, (1, 7, 1)), (None, (1, 2, 2))])
async def test_a_stopped_writers_text_revises_the_estimate(
    tmp_path: Path, usage: Json | None, expected: tuple[int, int, int]
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW)
        await stream(talk, WORDS)
        await talk.call("POST", "/stop")
        await talk.write("q", said(WORDS * 2, usage=usage), ending="stopped")

        assert await booked(talk) == expected
        assert await estimated_seqs(talk) == ([] if usage else [2])


@pytest.mark.slow
async def test_a_tools_result_in_a_ui_message_is_no_output(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        tool = {"type": "tool-work", "toolCallId": "a", "state": "output-available", "input": {}}
        parts = [
            {"type": "step-start"},
            {"type": "text", "text": WORDS},
            tool | {"output": WORDS * 9},
        ]
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", [{"id": "u", "role": "assistant", "parts": parts}], ending="failed")

        assert await booked(talk) == (1, 2, 1)


async def of_account(talk: Talk) -> tuple[int, int, int]:
    """Return the answers, the reported tokens, and the hundreds of estimated ones."""
    total = (await account_usage(talk.one))["total"]
    reported = total["input_tokens"] + total["output_tokens"]
    return total["answers"], reported, round((total["tokens"] - reported) / 100)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("usage", "calls", "account"),
    [(REPORTED, (1, 7, 1), (1, 770, 0)), (None, (1, 2, 2), (1, 0, 4))],
)
async def test_a_writer_that_was_taken_for_dead_has_made_one_call(
    tmp_path: Path, usage: Json | None, calls: tuple[int, ...], account: tuple[int, ...]
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW, account="acme")
        await stream(talk, WORDS)
        await talk.write("q", hand_over=True)  # Without an app, this abandons the turn.
        assert await of_account(talk) == (1, 0, 3)

        await talk.write("q", said(WORDS * 2, usage=usage))

        assert (await booked(talk), await of_account(talk)) == (calls, account)


@pytest.mark.slow
@pytest.mark.parametrize("text", [WORDS, ""])
async def test_a_takeover_counts_the_call_whose_text_it_drops(tmp_path: Path, text: str) -> None:
    async with talking(tmp_path) as talk:
        fields: Json = {"window": WINDOW, "recovery": {"app": "shop"}}
        await talk.ask(QUESTION, account="acme", **fields)
        await stream(talk, text)
        await talk.write("q", hand_over=True)
        await talk.call("POST", "/turns", token="next", question=1, takeover=True, **fields)

        await talk.write("next", said(WORDS, usage=REPORTED))

        assert await booked(talk) == ((2, 9, 2) if text else (1, 7, 1))
        assert await of_account(talk) == (1, 770, 3 if text else 0)
        assert await estimated_seqs(talk) == []


@pytest.mark.slow
@pytest.mark.parametrize(("has_found", "expected"), [(False, (0, 0, 0)), (True, (1, 2, 0))])
async def test_a_stop_counts_a_window_only_once_its_passages_are_given(
    tmp_path: Path, has_found: bool, expected: tuple[int, int, int]
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask(QUESTION, window=WINDOW, passages=True, searches=True)
        if has_found:
            await talk.write("q", passages=[], window=WINDOW)

        await talk.call("POST", "/stop")
        await talk.write("q", ending="stopped")

        assert await booked(talk) == expected


@pytest.mark.slow
async def test_a_providers_event_is_no_output(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        details = {"anthropic": {"id": "msg_1", "usage": REPORTED}}
        event = {"type": "custom", "kind": "anthropic.message_start", "providerMetadata": details}
        await talk.ask(QUESTION, window=WINDOW)
        await talk.write("q", [{"id": "u", "role": "assistant", "parts": [event]}], ending="failed")

        usage = (await talk.stored())[1]["usage"]
        assert (round(usage["input_tokens"] / 100), usage["output_tokens"]) == (2, 0)


def in_page(state: str, *later: Json, usage: Json | None = None) -> Json:
    """A UI message with a call of a tool that the page runs."""
    tool: Json = {"type": "tool-find", "toolCallId": "a", "state": state, "input": {}}
    tool |= {"output": "Found."} if state == "output-available" else {}
    parts = [{"type": "step-start"}, {"type": "text", "text": WORDS}, tool, *later]
    return {"id": "u", "role": "assistant", "parts": parts} | ({"usage": usage} if usage else {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "ending", "tokens"),
    [
        (None, None, "completed", (5, 2)),
        (None, None, "stopped", (5, 2)),
        (None, REPORTED, "completed", (9, 2)),
        (REPORTED, None, "failed", (10, 2)),
        (REPORTED, REPORTED, "completed", (14, 1)),
    ],
)
async def test_both_calls_around_a_tool_of_the_page_are_counted(
    tmp_path: Path, first: Json | None, second: Json | None, ending: str, tokens: tuple[int, int]
) -> None:
    async with talking(tmp_path) as talk:
        path, window = "/turns/{}/messages?format=ai-sdk", {"format": "ai-sdk"}
        await talk.ask(QUESTION, window=window, account="acme")
        paused = [in_page("input-available", usage=first)]
        await talk.call("POST", path.format("q"), messages=paused, open=True, pause=True)
        assert await booked(talk) == (1, 7 if first else 2, 1)

        request = {"message": in_page("output-available")}
        begin = "/turns?format=ai-sdk&user=ann"
        begun = await talk.call("POST", begin, token="next", request=request, window=window)
        usage = begun["draft"]["usage"]
        usage |= {name: usage[name] + count for name, count in (second or {}).items()}
        step = {"type": "step-start"}, {"type": "text", "text": WORDS}
        if ending == "stopped":
            await talk.call("POST", "/stop")
        whole = [in_page("output-available", *step, usage=usage)]
        await talk.call("POST", path.format("next"), messages=whole, ending=ending)

        assert (await booked(talk))[1:] == tokens
        assert await estimated_seqs(talk) == ([] if first and second else [2])
        total = (await account_usage(talk.one))["total"]
        stored = (await talk.stored())[1]["usage"]
        assert total["tokens"] == stored["input_tokens"] + stored["output_tokens"]
