"""A copy keeps its owner, and a visitor gets only the visible conversation."""

import json
from base64 import b64encode
from collections.abc import Iterator
from hashlib import sha256
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import httpx
import pytest

from context_node.cli.conversations.importer import Importer, ImportOptions
from context_node.cli.remote.progress import ProgressBar
from context_windows.readers.files import open_conversations
from contextstore import AsyncStore, ContextStoreError, NotFound, Store
from support.nodes.processes import RunningNode, running_node

SECRETS = "Be rude", "hunter2", "first draft", "My boss lies", "ana"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("node"), "--shards", "2") as node:
        yield node


def said(role: str, text: str, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": text, **more}


def test_h8_a_shared_copy_keeps_its_owner_unless_that_is_removed_on_purpose(node: RunningNode):
    with Store(node.url) as store:
        chat = store.open_chat("u7:trip", "u7", "create")
        chat.append(said("user", "Hi"))
        copy, gift = (
            chat.fork(metadata={"visibility": "public"}),
            chat.fork(metadata={"user": None}),
        )
        store.request("PUT", f"/v1/contexts/{copy.id}", {"metadata": {"title": "Oslo"}})

        with Store(node.url, prefix="u") as prefixed:
            assert prefixed.context("7:trip").fork(metadata={"user": None}).id.startswith("7:")
        assert copy.id.startswith("u7:") and "user" not in gift.info().metadata
        assert {each.id for each in store.list(metadata={"user": "u7"})} == {chat.id, copy.id}
        assert copy.info().metadata.keys() == {"title", "user", "forked_from", "forked_at_seq"}


def test_a_visitor_gets_only_the_visible_conversation(node: RunningNode) -> None:
    with Store(node.url) as store:
        chat = store.open_chat("shared", "ana", "create", instructions="Be rude")
        chat.append(said("system", "Be rude"), said("user", "hunter2"), said("user", "A poem?"))
        chat.append(said("assistant", "first draft", id="old"))
        answer = {"id": "a", "role": "assistant", "parts": [{"type": "text", "text": "Roses"}]}
        chat.append({**answer, "metadata": {"note": "My boss lies"}}, parent=3)
        found = chat.run_history_tool("search_history", {"query": "hunter2"})
        call = {
            "type": "dynamic-tool",
            "toolCallId": "c",
            "toolName": "search_history",
            "input": {},
        }
        chat.append(
            {"role": "assistant", "parts": [{**call, "state": "output-available", "output": found}]}
        )
        chat.hide(2)
        chat.update(metadata={"visibility": "public"})
        visitor = store.open_chat("shared", None, "read")

        pages = [visitor.page(format=each, branch="all") for each in ("parts", "ai-sdk", "openai")]
        for got in (*pages, [*islice(visitor.follow(), 5)]):
            text = json.dumps(got if isinstance(got, list) else [got.messages, got.metadata])
            assert "Roses" in text and not any(each in text for each in SECRETS)
        assert not any(each in repr(visitor.info()) for each in SECRETS)
        assert "hunter2" in str(store.open_chat("shared", "ana", "read").page().messages)
        assert "hunter2" in found and "visitor" in visitor.run_history_tool(
            "remember", {"text": "x"}
        )
        assert "visibility" not in chat.fork(metadata={"title": "Mine"}).info().metadata
        for refused in (
            lambda: visitor.window("openai"),
            lambda: visitor.message("old"),
            lambda: visitor.append(said("user", "Hi")),
            visitor.fork,
            lambda: visitor.preview_policy(budget=500),
        ):
            with pytest.raises(NotFound):
                refused()
        assert not visitor.search("hunter2")


def test_a_visitor_downloads_only_the_files_of_visible_messages(node: RunningNode) -> None:
    contents = [Random(seed).randbytes(200_000) for seed in range(2)]
    with Store(node.url) as store:
        chat = store.context("files")
        for content in contents:
            url = f"data:image/png;base64,{b64encode(content).decode()}"
            chat.append(
                {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
            )
        chat.hide(1)

    urls = [f"{node.url}/v1/contexts/files/files/{sha256(each).hexdigest()}" for each in contents]
    assert [httpx.get(url).status_code for url in urls] == [200, 200]
    assert [httpx.get(f"{url}?visitor=true").status_code for url in urls] == [404, 200]


def test_a_message_of_an_unknown_role_stays_hidden(node: RunningNode) -> None:
    with Store(node.url) as store:
        chat = store.context("thoughts")
        chat.append(said("reasoning", "I could offer a refund.", hidden=True), said("user", "Hi"))

        with pytest.raises(ContextStoreError, match="stays hidden"):
            chat.unhide(1)
        assert chat.window("openai").messages == [said("user", "Hi")]


def test_a_visitor_follows_an_answer_without_its_metadata(node: RunningNode) -> None:
    with Store(node.url) as store:
        chat = store.open_chat("live", "ana", "create", metadata={"visibility": "public"})
        chat.append(said("user", "A poem?"))
        messages = store.open_chat("live", None, "read").follow()
        next(messages)
        for text in "Ro", "Roses":
            marks = {"id": "a", "open": text == "Ro", "metadata": {"note": f"My boss lies {text}"}}
            chat.append(said("assistant", text, **marks))
            chat.patch_message_metadata(1, {"comment": "My boss lies"})
            message = next(messages)
            assert message["parts"][0]["text"] == text and message["metadata"] == {}


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(6))
async def test_h8_no_mix_of_copies_outlives_the_erasure_of_its_user(
    node: RunningNode, tmp_path: Path, seed: int
) -> None:
    random, user, secret = Random(seed), f"user{seed}", f"secret{seed}"
    question, ids = said("user", secret), [f"chat{seed}"]
    async with AsyncStore(node.url) as store:
        await (await store.open_chat(ids[0], user, "create")).append(question)
        for _ in range(16):
            chat, title = store.context(random.choice(ids)), {"title": str(random.random())}
            match random.choice(("fork", "share", "put", "patch", "import", "export")):
                case "fork" | "share" as kind:
                    shared = {"visibility": "public"} if kind == "share" else None
                    ids.append((await chat.fork(metadata=shared)).id)
                case "put":
                    await store.request("PUT", f"/v1/contexts/{chat.id}", {"metadata": title})
                case "patch":
                    await chat.update(metadata=title)
                case kind:
                    if kind == "export":  # under a new id, with the metadata that it has now
                        title = (await chat.info()).metadata
                        ids.append(f"copy{seed}-{len(ids)}")
                    id = ids[-1] if kind == "export" else chat.id
                    record = {"id": id, "messages": [question], "metadata": title}
                    (tmp_path / "chat.jsonl").write_text(json.dumps(record))
                    with open_conversations(str(tmp_path / "chat.jsonl")) as file:
                        progress = ProgressBar("import", None, unit="B", quiet=True)
                        assert not (
                            await Importer(store, ImportOptions(), progress).run(file)
                        ).failed
        await store.erase(metadata={"user": user})

        assert len(ids) > 1
        async for info in store.list():
            assert secret not in str((await store.context(info.id).page(branch="all")).messages)
