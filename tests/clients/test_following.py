"""A stream gives each message once, over any number of connections."""

import json
import signal
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

import contextstore
from contextstore import Context, Store
from contextstore.core.exchange import Exchange, Lost, Nodes, Response
from contextstore.core.following import Follower
from contextstore.events import BranchEvent, MessageEvent
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node


def follower(after_seq: int = 0, format: str = "parts") -> Follower:
    return Follower(Exchange(Nodes(["http://n"]), {}, 60.0), "/c", after_seq, format, "inline", {})


def event(name: str, **data: Any) -> bytes:
    return f"event: {name}\r\ndata: {json.dumps(data)}\r\n\r\n".encode()


def seqs(follower: Follower, chunk: bytes) -> list[int]:
    return [frame.data["seq"] for frame in follower.frames(chunk) if frame.name == "message"]


def test_events_may_be_cut_anywhere() -> None:
    data = b": hello\n\n" + event("message", seq=1) + event("message", seq=2)
    for cut in range(len(data)):
        following = follower()
        assert seqs(following, data[:cut]) + seqs(following, data[cut:]) == [1, 2]


def test_a_new_connection_names_the_context_that_was_followed() -> None:
    following = follower()
    seqs(following, event("context", incarnation="3"))
    assert "incarnation=3" in following.request().url


def test_a_new_connection_goes_on_after_the_last_message() -> None:
    following = follower()
    assert seqs(following, event("message", seq=7) + b"event: message\ndata: {") == [7]
    assert following.pause_s(Lost("reset")) < 1.0
    assert "cursor=7&" in following.request().url
    assert seqs(following, event("message", seq=7) + event("message", seq=8)) == [8]


def test_a_message_that_grew_comes_again() -> None:
    following = follower()
    grown = event("message", seq=1, revision=1)
    assert seqs(following, event("message", seq=1) + grown + grown) == [1, 1]


def test_an_earlier_message_that_grew_comes_once_and_the_cursor_stays() -> None:
    following = follower()
    first, second, third = (event("message", seq=seq) for seq in (1, 2, 3))
    grown = event("message", seq=1, revision=1)
    assert seqs(following, first + second + grown) == [1, 2, 1]
    assert "cursor=2&" in following.request().url
    assert seqs(following, grown + second + third) == [3]
    switch = event("branch", keep_seq=1)
    assert seqs(following, switch + event("message", seq=1, revision=2) + second) == [1, 2]


@pytest.mark.slow
def test_an_answer_grows_behind_the_next_question(chat: Context) -> None:
    answer = {"id": "a", "role": "assistant", "content": "It", "open": True}
    chat.append(answer)
    stream = chat.follow()
    seen = [next(stream)]
    question = {"role": "user", "content": "Well?"}
    for message in (question, {**answer, "content": "It is"}, {**answer, "content": "It is late."}):
        chat.append(message)
        seen.append(next(stream))
    stream.close()
    texts = [(each["seq"], each["parts"][0]["text"]) for each in seen]
    assert texts == [(1, "It"), (2, "Well?"), (1, "It is"), (1, "It is late.")]


@pytest.mark.parametrize(("open_revision", "expected"), [(1, [4, 5]), (None, [5])])
def test_a_follower_of_new_messages_gets_no_old_one_that_had_grown(
    open_revision: int | None, expected: list[int]
) -> None:
    following = follower(-1)
    opened = {"open_revision": open_revision, "open_seqs": [4] if open_revision else []}
    assert seqs(following, event("context", head_seq=4, **opened)) == []
    assert "cursor=4&" in following.request().url
    old, grown = (event("message", seq=4, revision=revision) for revision in (1, 2))
    forms = old if open_revision is None else old + grown
    assert seqs(following, forms + event("message", seq=5)) == expected


def test_skipped_messages_are_read_on_a_new_connection() -> None:
    following = follower()
    skipped = event("gap", from_seq=2, to_seq=5) + event("message", seq=6)
    assert seqs(following, event("message", seq=1) + skipped) == [1]
    assert following.is_behind and following.pause_s(Lost("")) == 0.0
    assert "cursor=1&" in following.request().url and not following.is_behind


def test_a_stream_ends_with_its_context() -> None:
    following = follower()
    assert seqs(following, event("message", seq=1) + event("purged")) == [1]
    assert following.is_over
    gone = Response(404, {}, b'{"error":"context_not_found","message":"","details":{}}')
    following = follower(3)
    assert (following.pause_s(gone), following.is_over) == (0.0, True)
    with pytest.raises(contextstore.AccessDenied):
        follower().pause_s(Response(401, {}, b""))


def test_a_real_stream_has_the_format_of_an_sdk(chat: Context, store: Store) -> None:
    chat.append({"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Hi"})
    following = chat.follow(format="anthropic")
    assert [next(following)["content"] for _ in range(2)] == ["Hello", "Hi"]
    chat.delete(purge=True)
    assert list(following) == []


def test_a_stream_may_begin_before_its_context(node: RunningNode, chat: Context) -> None:
    following = chat.follow()
    with Store(node.url) as writer:
        writer.context(chat.id).append({"role": "user", "content": "First"})
    assert next(following)["seq"] == 1


@pytest.mark.slow
def test_each_form_of_a_message_comes_once_although_the_node_dies(tmp_path: Path) -> None:
    options = ("--port", str(free_port()), "--shards", "2")
    url = f"http://127.0.0.1:{options[1]}"
    seen: dict[int, list[str]] = {0: [], -1: []}
    with ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path, *options))
        store = stack.enter_context(Store(url))
        chat = store.context("chat")

        def grow(text: str) -> None:
            chat.append({"id": "a-1", "role": "assistant", "content": text, "open": True})

        def follow(after_seq: int) -> None:
            with Store(url) as reader:
                for message in reader.context("chat").follow(after_seq):
                    seen[after_seq].append(message["parts"][0]["text"])
                    if seen[after_seq][-1] == "Thanks.":
                        return

        grow("It")
        grow("It is")
        followers = [threading.Thread(target=follow, args=(after_seq,)) for after_seq in seen]
        for follower in followers:
            follower.start()
        wait_until(lambda: open_streams(url) == 2 and seen[0], "the streams")
        for _ in range(2):
            node.stop(signal.SIGKILL)
            node = stack.enter_context(running_node(tmp_path, *options))
            wait_until(lambda: open_streams(url) == 2, "the streams to come back")
        grow("It is on")
        wait_until(lambda: seen[-1] and len(seen[0]) > 1, "the grown message")
        node.stop(signal.SIGKILL)
        stack.enter_context(running_node(tmp_path, *options))
        grow("It is on its way.")
        chat.append({"role": "user", "content": "Thanks."})
        for follower in followers:
            follower.join(60.0)
    new = ["It is on", "It is on its way.", "Thanks."]
    assert seen == {0: ["It is", *new], -1: new}


def open_streams(url: str) -> int:
    metrics = httpx.get(f"{url}/metrics").text
    (line,) = [
        each for each in metrics.splitlines() if each.startswith("contextstore_http_streams ")
    ]
    return int(float(line.split()[1]))


def test_after_a_switch_older_messages_come_again(chat: Context) -> None:
    chat.append(*[{"role": "user", "content": text} for text in ("a", "b")])
    chat.append({"role": "user", "content": "c"}, replaces=2)
    chat.switch_branch(through=2)

    stream = chat.events(after_seq=3)

    assert [next(stream), next(stream)] == [BranchEvent(1), MessageEvent(chat.message(2))]
    stream.close()
