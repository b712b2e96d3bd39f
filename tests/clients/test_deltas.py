"""The client saves a growing message by deltas, and follows it as whole messages."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from contextstore import Conflict, Store
from support.nodes.processes import running_node


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(Path(tmp_path_factory.mktemp("node")), "--shards", "1") as node:
        yield node.url


@pytest.fixture
def posts(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, Any]]:
    """The last word of the path and the body of each POST. The first response to a delta with the
    text " lost" does not arrive."""
    seen: list[tuple[str, Any]] = []
    handle = httpx2.HTTPTransport.handle_request

    def watched(self: httpx2.HTTPTransport, request: httpx2.Request) -> httpx2.Response:
        response = handle(self, request)
        if request.method == "POST":
            seen.append((request.url.path.rsplit("/", 1)[1], json.loads(request.content)))
            if b'"text":" lost"' in request.content and seen.count(seen[-1]) == 1:
                response.close()
                raise httpx2.ReadError("reset")
        return response

    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", watched)
    return seen


def answer(text: str, is_open: bool = True) -> dict[str, Any]:
    return {"id": "a", "role": "assistant", "content": text, "open": is_open}


def test_only_new_text_is_sent_and_followers_get_whole_messages(
    url: str, posts: list[tuple[str, Any]]
) -> None:
    with Store(url) as store:
        chat = store.context("followed")
        deltas: list[dict[str, Any]] = []
        stream = chat.follow(format="openai", on_delta=deltas.append)
        message, seen = answer(""), []
        for piece in ("Not", " lost", " \ud83d", "\ude00 e", "\u0301"):
            message["content"] += piece  # The app changes its own object.
            chat.append(message)
            got = next(stream)
            seen.append(got.pop("content"))  # And the one that it gets.
        chat.append({**message, "open": False})
        assert next(stream)["content"] == "Not lost 😀 e\u0301"
        stream.close()
    assert seen == ["Not", "Not lost", "Not lost ", "Not lost 😀 e", "Not lost 😀 e\u0301"]
    assert [name for name, _ in posts] == ["messages", *["deltas"] * 6]
    sent = [change["text"] for _, body in posts[1:] for change in body["changes"]]
    assert sent == [" lost", " lost", " ", "😀 e", "\u0301"]
    assert [each["revision"] for each in deltas] == [1, 2, 3, 4, 5]


def test_after_a_conflict_the_whole_message_is_saved(
    url: str, posts: list[tuple[str, Any]]
) -> None:
    with Store(url) as store, Store(url) as other:
        chat = store.context("shared")
        chat.append(answer("It"))
        other.context("shared").append(answer("Something else"))
        chat.append(answer("It is"))
        chat.append(answer("It is late"))
        assert [name for name, _ in posts[2:]] == ["deltas", "messages", "deltas"]
        other.context("shared").append(answer("It is late", is_open=False))
        with pytest.raises(Conflict):
            chat.append(answer("It is late again"))
        assert chat.page().messages[0]["parts"][0]["text"] == "It is late"


def test_two_answers_side_by_side_are_both_saved_by_deltas(
    url: str, posts: list[tuple[str, Any]]
) -> None:
    with Store(url) as store:
        chat = store.context("two")
        chat.append({"role": "user", "content": "Where is it?"})
        chat.append(answer("It"))
        chat.append({**answer("On"), "id": "b"}, parent=1)
        chat.append(answer("It is late."))
        chat.append({**answer("On its way."), "id": "b"})
    assert [name for name, _ in posts[3:]] == ["deltas", "deltas"]
