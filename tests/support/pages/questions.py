"""Stands for an app whose users ask questions, and for its model."""

import json
import threading
from collections.abc import Iterator
from typing import Any

from contextstore import ChatRequest, Context, Window
from support.pages.tabs import chunks_in, outline, read_page

Json = dict[str, Any]


def asked(id: str, text: str | None = None, **more: Any) -> Json:
    return {"id": id, "role": "user", "content": text or id, **more}


def call_of(name: str, id: str = "c", **arguments: Any) -> Json:
    function = {"name": name, "arguments": json.dumps(arguments)}
    return {
        "role": "assistant",
        "tool_calls": [{"id": id, "type": "function", "function": function}],
    }


def say(chat: Context, question: Any, text: str = "Fine.", **options: Any) -> Any:
    """Ask, and wait until the model has answered with `text`."""
    return chat.respond(question, lambda _: iter([text]), **options).result()


def posted(id: str, text: str, metadata: Json | None = None, **body: Any) -> ChatRequest:
    """The page claims an author of its own. `metadata` is the app's."""
    message = {"id": id, "role": "user", "parts": [{"type": "text", "text": text}]}
    body["messages"] = [{**message, "metadata": {"author": "ceo"}}]
    return ChatRequest(body, metadata=metadata)


def sent_to_page(chat: Context, question: Any, ask: Any, **options: Any) -> list[Json]:
    reply = chat.respond(question, ask, **options)
    chunks = [*chunks_in(reply.sse())]
    reply.result()
    return chunks


def shown(chat: Context) -> list[list[str]]:
    return [*map(outline, read_page(chat)["messages"])]


class HeldModel:
    """Its answers wait for `go_on`. It notes who was asked, and the questions that it read."""

    def __init__(self) -> None:
        self.has_begun, self.go_on = threading.Event(), threading.Event()
        self.read: list[tuple[str, list[str]]] = []

    def of(self, route: str) -> Any:
        def ask(window: Window[Any]) -> Iterator[str]:
            users = [str(each["content"]) for each in window.messages if each["role"] == "user"]
            texts = [text.removesuffix("</said_by>") for text in users]
            self.read.append((route, [text.split()[-1].strip("'\"]}") for text in texts]))
            self.has_begun.set()
            assert self.go_on.wait(30)
            yield f"By {route}."

        return ask
