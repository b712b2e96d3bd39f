"""People interrupt, and models answer side by side: several open messages, and late answers."""

from pathlib import Path
from typing import Any

import pytest

from context_node.http.handlers.streams import sse_envelope
from context_node.http.tickets import EventIds
from context_node.state.api.views import Frame
from context_node.state.shard.open_messages import FOLLOWERS_MAX, OPEN_MS
from support.nodes.in_process import Served, served

CHAT = "/contexts/c"


def message(name: str, text: str = "", **fields: Any) -> dict[str, Any]:
    role = {"q": "user", "a": "assistant"}[name[0]]
    return {"id": name, "role": role, "content": text or name, **fields}


async def save(one: Served, saved: dict[str, Any], **options: Any) -> Any:
    return await one.ask("POST", f"{CHAT}/messages?create=true", {"message": saved, **options})


async def grow(one: Served, name: str, text: str, open: bool = True, **options: Any) -> Any:
    (part,) = (await one.ask("GET", f"{CHAT}/messages/by-id/{name}"))["parts"]
    return await save(one, message(name, part["text"] + text, open=open), **options)


async def texts(one: Served, path: str = "/context") -> list[str]:
    messages = (await one.ask("GET", CHAT + path))["messages"]
    return [each["parts"][0].get("text", each["parts"][0]["type"]) for each in messages]


async def forget(one: Served) -> None:
    await one.node.flush_all()
    one.node.forget_all()


async def test_h1_an_answer_goes_on_behind_the_next_question(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await save(one, message("q1"))
        await save(one, message("a1", "It is", open=True))
        await save(one, message("q2"))
        await forget(one)

        await grow(one, "a1", " on its way")
        await save(one, message("a2", "Also", open=True))
        saved = await grow(one, "a1", ".", open=False)

        assert saved["seq"] == 2
        for _ in range(2):
            for path in ("/context", "/messages", f"/context?at_version={saved['version']}"):
                assert await texts(one, path) == ["q1", "It is on its way.", "q2", "Also"]
            await forget(one)
        assert await texts(one, "/context?at_version=3&nearest=earlier") == ["q1"]
        hits = await one.ask("GET", f"{CHAT}/search?q=way")
        assert [hit["seq"] for hit in hits["results"]] == [2]
        refused = await one.api.call("POST", f"/v1{CHAT}/messages", {"message": message("a1")})
        assert refused.status == 409


async def test_w9_two_models_stream_side_by_side_and_the_branch_stays(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await save(one, message("q1"))
        await save(one, message("a1", "One", open=True), window_version=1)
        await save(one, message("a2", "Two", open=True), parent="q1", window_version=1)

        for text, is_open in ((" is", True), (" done", False)):
            await grow(one, "a1", text, open=is_open, window_version=1)
            await grow(one, "a2", text, open=is_open, window_version=1)
            await forget(one)

        assert await texts(one) == ["q1", "Two is done"]
        await one.ask("PUT", f"{CHAT}/branch", {"through": "a1"})
        assert await texts(one) == ["q1", "One is done"]


async def test_a_transcript_comes_after_its_answer_which_is_cut_to_what_was_heard(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await save(one, message("q1", " ", open=True))
        await save(one, message("a1", "Oslo is the capital, and", open=True))
        await save(one, message("q2", "Stop."))

        await save(one, message("q1", "What is Oslo?"))
        await save(one, message("a1", "Oslo is"))

        assert await texts(one) == ["What is Oslo?", "Oslo is", "Stop."]
        assert (await one.ask("GET", CHAT))["preview"] == "What is Oslo?"
        await one.ask("PUT", f"{CHAT}/branch", {"before": "q2"})
        assert await texts(one) == ["What is Oslo?", "Oslo is"]


@pytest.mark.parametrize("by", ["time", "messages"])
async def test_s1_a_message_behind_newer_ones_is_sealed_in_the_end(tmp_path: Path, by: str) -> None:
    async with served(tmp_path) as one:
        await save(one, message("a1", open=True))
        one.clock.now_ms += 2 * OPEN_MS  # The newest message does not time out.
        await save(one, message("a1", "more", open=True))
        await save(one, message("q1"))
        await save(one, message("a1", "still more", open=True))

        if by == "time":
            one.clock.now_ms += OPEN_MS
        else:
            batch = [{"role": "user", "content": "More."}] * FOLLOWERS_MAX
            await one.ask("POST", f"{CHAT}/messages", {"messages": batch})

        late = {"message": message("a1", "too late")}
        assert (await one.api.call("POST", f"/v1{CHAT}/messages", late)).status == 409


async def test_h4_a_revision_with_a_new_message_may_be_repeated(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await save(one, message("a1", open=True))
        await save(one, message("q1"))
        body = {"messages": [message("a1", "done"), message("q2")]}

        first = await one.ask("POST", f"{CHAT}/messages", body)

        assert await one.ask("POST", f"{CHAT}/messages", body) == first
        assert await texts(one) == ["done", "q1", "q2"]


async def test_a_late_answer_stands_behind_its_own_question(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        asked = await save(one, message("qA"))
        await save(one, message("qB"))

        saved = await save(one, message("aA", "a", open=True), window_version=asked["version"])
        assert await texts(one) == ["qA", "a", "qB"]
        await save(one, message("aB"), window_version=saved["version"])
        await grow(one, "aA", "A", open=False)

        assert await texts(one) == ["qA", "aA", "qB", "aB"]
        assert await texts(one, "/messages") == ["qA", "qB", "aA", "aB"]
        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})
        assert await texts(one) == ["qA", "aA", "qB", "aB"]
        await one.ask("PUT", f"{CHAT}/branch", {"before": "aB"})
        assert await texts(one) == ["qA", "aA", "qB"]
        await save(one, message("aB2"))
        await one.ask("PUT", f"{CHAT}/branch", {"head": "qB"})
        assert await texts(one) == ["qA", "aA", "qB"]
        await save(one, message("aB3"), parent="qB")
        assert await texts(one) == ["qA", "aA", "qB", "aB3"]


@pytest.mark.parametrize("first_part", [[], ["aA1"]], ids=["hidden question", "answer in two"])
async def test_a_late_answer_never_ends_the_window(tmp_path: Path, first_part: list[str]) -> None:
    async with served(tmp_path) as one:
        version = (await save(one, message("qA")))["version"]
        if first_part:
            await save(one, message("aA1"), window_version=version)
        await one.ask("PUT", f"{CHAT}/messages/1/hidden")
        await save(one, message("qB"))

        await save(one, message("aA"), window_version=version)

        assert await texts(one) == [*first_part, "aA", "qB"]


async def test_a_rebuild_brings_back_an_open_message_from_a_summary(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for each in (message("q1"), message("a1", open=True), message("q2")):
            await save(one, each)
        summary = {"covers": [1, 2], "replacement": [{"role": "user", "content": "Earlier."}]}
        await one.ask("POST", f"{CHAT}/compact", summary)

        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})

        assert await texts(one) == ["q1", "a1", "q2"]


async def test_a_rebuild_brings_back_an_open_message_after_a_change_of_model(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        for each in (message("q1"), message("a1", open=True), message("q2"), message("a2")):
            await save(one, each)
        summary = {"replacement": [{"role": "user", "content": "Earlier."}]}
        await one.ask("POST", f"{CHAT}/compact", summary)
        await one.ask("PUT", CHAT, {"model": "my-model", "token_budget": 8_192})

        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})

        assert await texts(one) == ["q1", "a1", "q2", "a2"]


async def test_a_rebuild_discards_a_summary_that_follows_an_open_message(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for text in "q1", "a1", "q2", "a2", "q3":
            await save(one, message(text, open=text == "a1"))
        summary = {"covers": [3, 4], "replacement": [{"role": "user", "content": "Earlier."}]}
        await one.ask("POST", f"{CHAT}/compact", summary)

        await one.ask("POST", f"{CHAT}/compact", {"rebuild": True})

        assert await texts(one) == ["q1", "a1", "q2", "a2", "q3"]


async def test_w5_a_fork_has_no_window_for_the_versions_that_it_leaves_out(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for each in (message("q1"), message("a1", "a", open=True), message("q2"), message("a1")):
            await save(one, each)

        fork = await one.fork("c", seq=1)

        gone = await one.api.get(f"/v1/contexts/{fork}/context?at_version=3")
        assert gone.error == "version_gone"


async def test_w2_a_late_call_gets_its_result_before_the_next_question(tmp_path: Path) -> None:
    call = {"type": "tool_call", "tool_call_id": "x", "name": "f", "input": {}}
    async with served(tmp_path) as one:
        asked = await save(one, message("qA"))
        await save(one, message("qB"))

        await save(one, {"role": "assistant", "parts": [call]}, window_version=asked["version"])
        await save(one, {"role": "tool", "tool_call_id": "x", "content": "Found."})

        assert await texts(one) == ["qA", "tool_call", "tool_result", "qB"]


async def test_an_app_may_append_its_question_after_it_has_read_the_window(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await save(one, message("q1"))
        read = await save(one, message("a1"))

        await save(one, message("q2"))
        await save(one, message("a2"), window_version=read["version"])

        assert await texts(one) == ["q1", "a1", "q2", "a2"]


async def test_a_stream_sends_an_earlier_message_again_also_after_a_reconnection(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await save(one, message("a1", open=True))
        await save(one, message("q1"))
        streams = one.node.service.streams
        live = await streams.subscribe("c", 0)
        while (await live.next(1)).event != "context":
            pass

        await save(one, message("a1", "done"))

        again = await streams.subscribe("c", 2)
        for subscription, wanted in ((live, [1]), (again, [1, 2, None])):
            frames = [await subscription.next(1) for _ in wanted]
            assert [frame.seq for frame in frames] == wanted and b"done" in frames[0].data
            assert await subscription.next(0) is None
            subscription.close()


def test_the_id_of_an_event_falls_only_at_a_switch_of_the_branch() -> None:
    """A browser's `EventSource` would get the later messages again."""
    ids = EventIds(None, "")
    events = [("message", 1), ("message", 2), ("delta", 1), ("branch", 1), ("message", 3)]
    heads = [sse_envelope(ids, Frame(event, seq, b"{}"))[0] for event, seq in events]
    assert [int(head.split()[1]) for head in heads] == [1, 2, 2, 1, 3]


async def test_an_edit_keeps_the_late_answer_to_the_question_before_it(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        asked = await save(one, message("qA"))
        await save(one, message("qB"))
        answered = await save(one, message("aA"), window_version=asked["version"])
        await save(one, message("aB"), window_version=answered["version"])

        edited = await save(one, message("qB2"), replaces="qB")

        assert await texts(one) == await texts(one, "/messages") == ["qA", "aA", "qB2"]
        assert edited["seq"] == (await one.ask("GET", f"{CHAT}/messages/by-id/qB2"))["seq"]
        await save(one, message("qB3"), replaces="qB2")
        assert await texts(one) == ["qA", "aA", "qB3"]
        await save(one, message("qB4"), replaces="qB")  # It is on a branch that was left.
        assert await texts(one) == ["qA", "aA", "qB4"]
        await one.ask("DELETE", f"{CHAT}/messages/3")
        assert await texts(one) == ["qA", "qB4"]


@pytest.mark.parametrize("id", [{}, {"id": "qB2"}])
@pytest.mark.parametrize("has_key", [False, True])
async def test_h4_an_edit_that_copies_an_answer_may_be_repeated(
    tmp_path: Path, id: dict[str, str], has_key: bool
) -> None:
    async with served(tmp_path) as one:
        asked = await save(one, message("qA"))
        await save(one, message("qB"))
        await save(one, message("aA"), window_version=asked["version"])
        body = {"messages": [{"role": "user", "content": "qB2", **id}], "replaces": "qB"}
        headers = {"Idempotency-Key": "edit"} if has_key or not id else {}

        for _ in range(2):
            saved = (await one.api.call("POST", f"/v1{CHAT}/messages", body, headers)).json
            assert (saved["first_seq"], saved["seq"]) == (5, 5)

        assert await texts(one) == ["qA", "aA", "qB2"]


@pytest.mark.parametrize(("edited", "kept"), [("qB", []), ("qC", ["qB"])])
async def test_an_edit_keeps_the_calls_of_a_late_answer_and_no_others(
    tmp_path: Path, edited: str, kept: list[str]
) -> None:
    def call_and_result(id: str) -> list[dict[str, Any]]:
        call = {"id": id, "type": "function", "function": {"name": "find", "arguments": "{}"}}
        result = {"role": "tool", "tool_call_id": id, "content": "Found."}
        return [{"role": "assistant", "tool_calls": [call]}, result]

    async with served(tmp_path) as one:
        version = (await save(one, message("qA")))["version"]
        await save(one, message("qB"))
        await save(one, message("qC"))
        call, result = call_and_result("early")
        await save(one, call, window_version=version)
        await save(one, result)
        await save(one, message("aA"), window_version=version)
        await one.ask("POST", f"{CHAT}/messages", {"messages": call_and_result("other")})

        await save(one, message("qNew"), replaces=edited)

        assert await texts(one) == ["qA", "tool_call", "tool_result", "aA", *kept, "qNew"]
        assert "other" not in str(await one.ask("GET", f"{CHAT}/messages"))
