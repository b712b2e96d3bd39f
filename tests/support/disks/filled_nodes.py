"""Fills a node with contexts of every kind, and reads them back, for tests of archives and
restores."""

import json
from pathlib import Path
from typing import Any

from context_node.jobs.archive.rows import verified
from context_node.state.shard.context import read_unsealed
from support.api.cluster_calls import download, send
from support.archive.archive_calls import query
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

QUICK = ("--archive-flush-s", "0.05", "--shards", "4", "--drain-s", "0")
TALKS = Path(__file__).resolve().parents[3] / "bench" / "sample_conversations.jsonl"

SDK_MESSAGES: list[dict[str, Any]] = [
    {"role": "user", "content": [{"type": "text", "text": "Is it warm?"}]},
    {
        "role": "assistant",
        "content": None,
        "tool_calls": [
            {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{ "q":  1.0 }'}}
        ],
        "audio": None,
    },
    {"role": "tool", "tool_call_id": "a", "content": "21 degrees"},
]
"""Messages with a `source`: OpenAI's, whose arguments and nulls the parts do not tell."""


def ask(node: RunningNode, path: str, method: str = "GET", body: Any = None) -> Any:
    """Send a request that must succeed, and return the response."""
    return send(f"{node.url}/v1{path}", method, body)


def history(node: RunningNode, context_id: str) -> bytes:
    return download(f"{node.url}/v1/contexts/{context_id}/export")


def window(node: RunningNode, context_id: str) -> bytes:
    return download(f"{node.url}/v1/contexts/{context_id}/context")


def context_ids(node: RunningNode) -> list[str]:
    return [view["id"] for view in ask(node, "/contexts?status=any&limit=1000")["contexts"]]


def shown(node: RunningNode, context_id: str) -> dict[str, Any]:
    """Everything of a context that a restore must keep: its view, and the bytes of its window and
    history."""
    view = ask(node, f"/contexts/{context_id}")
    own = ("incarnation", "archived_seq")
    kept = {name: value for name, value in view.items() if name not in own}
    kept["policy"].pop("generation", None)
    return {**kept, "window": window(node, context_id), "history": history(node, context_id)}


def wait_archived(node: RunningNode, dsn: str) -> None:
    """Wait until the archive has all messages and the newest record of each context."""

    def is_whole() -> bool:
        if query(dsn, "SELECT to_regclass('contextstore.contexts') IS NULL") == [(True,)]:
            return False
        views = ask(node, "/contexts?status=any&limit=1000")["contexts"]
        rows = query(
            dsn,
            "SELECT context_id, incarnation, archived_seq, revision, node_data"
            " FROM contextstore.contexts",
        )
        marks = {
            # The archive has an open message only in the record of its context.
            name: (
                seq + len(read_unsealed(verified(data, name, incarnation) or b"")),
                revision,
            )
            for name, incarnation, seq, revision, data in rows
        }
        return all(marks.get(view["id"]) == (view["last_seq"], view["revision"]) for view in views)

    wait_until(is_whole, "all contexts to be archived", 60.0)


def text(words: str, **more: Any) -> dict[str, Any]:
    return {"role": "user", "parts": [{"type": "text", "text": words}], **more}


def fill(node: RunningNode, talks: int = 8) -> None:
    """Create contexts of every kind."""
    ask(
        node,
        "/policies/short",
        "PUT",
        {"strategy": "last_n", "config": {"limit": 6}, "token_budget": 900},
    )
    ask(node, "/policies/gone", "PUT", {"strategy": "manual"})
    ask(
        node,
        "/policies/usual",
        "PUT",
        {"strategy": "last_n", "config": {"clear_tool_results": {"keep_last": 1}}, "default": True},
    )
    for number, talk in enumerate(make_conversations(talks)):
        name = f"talk-{number}"
        policy: dict[str, Any] = {"policy": {"ref": "short"}} if number % 4 == 1 else {}
        ask(
            node,
            f"/contexts/{name}",
            "PUT",
            {"token_budget": 1500 + 700 * number, "metadata": {"number": number}, **policy},
        )
        for message in talk:
            ask(node, f"/contexts/{name}/messages", "POST", {"message": message})
    ask(node, "/contexts/empty", "PUT", {"metadata": {"nothing": True}})
    ask(node, "/contexts/talk-0", "PUT", {"instructions": "Be brief.", "tools": [{"name": "a"}]})
    ask(
        node,
        "/contexts/odd/messages?create=true",
        "POST",
        {"messages": [text("a \u0000 b", id="nul"), text("🙂 \ud7ff", metadata={"\u0000": 1})]},
    )
    for words in ("Par", "Paris", "Paris is"):
        prepared = text(words, id="answer", open=True, usage={"output_tokens": len(words)})
        ask(node, "/contexts/open/messages?create=true", "POST", {"message": prepared})
    ask(node, "/contexts/sdk/messages?create=true", "POST", {"messages": SDK_MESSAGES})
    ask(node, "/contexts/deleted/messages?create=true", "POST", {"message": text("bye", id="bye")})
    ask(node, "/contexts/deleted", "DELETE")
    messages = [
        text(f"message {number} " + "x" * (number * 37 % 300), id=f"m{number}")
        for number in range(300)
    ]
    for first in range(0, 300, 50):
        ask(
            node,
            "/contexts/long/messages?create=true",
            "POST",
            {"messages": messages[first : first + 50]},
        )
    ask(
        node,
        "/contexts/long/compact",
        "POST",
        {"replacement": [{"role": "assistant", "content": "a summary"}], "covers": [1, 250]},
    )
    for path, patch in (
        ("long/messages/3", {"rating": "up"}),
        ("long/messages/3", {"rating": "down"}),
        ("open/messages/1", {"seen": True}),
        ("odd/messages/1", {"\u0001": 2}),
    ):
        ask(node, f"/contexts/{path}/metadata", "PATCH", {"metadata": patch})
    ask(node, "/contexts/long/messages/17/pin", "PUT")
    ask(node, "/contexts/long/messages/290/pin", "PUT")
    ask(node, "/contexts/follower", "PUT", {"policy": {"ref": "gone"}})
    ask(node, "/contexts/follower/messages", "POST", {"message": text("hello")})
    ask(node, "/policies/gone", "DELETE")
    # The contexts that use this policy have not applied the change yet.
    ask(
        node,
        "/policies/short",
        "PUT",
        {
            "strategy": "last_n",
            "config": {"limit": 5},
            "token_budget": 900,
            "instructions": "Be kind.",
        },
    )


def make_conversations(count: int) -> list[list[dict[str, Any]]]:
    """Conversations with tool calls: first the made-up samples, then synthetic ones with longer
    results."""
    samples = [json.loads(line)["messages"] for line in TALKS.read_text().splitlines()]
    return [
        *samples[: count // 2],
        *(made_up(number) for number in range(count - min(len(samples), count // 2))),
    ]


def made_up(number: int) -> list[dict[str, Any]]:
    """A synthetic conversation in OpenAI's format: a system prompt, and turns with calls and long
    results."""
    talk: list[dict[str, Any]] = [{"role": "system", "content": "You book flights. " * 20}]
    for turn in range(6):
        name = f"call_{turn}"
        called = {
            "id": name,
            "type": "function",
            "function": {"name": "search", "arguments": json.dumps({"turn": turn, "to": "SFO"})},
        }
        talk += [
            {
                "role": "user",
                "content": f"Question {turn} of {number}: " + "why? " * (10 * turn + number),
            },
            {"role": "assistant", "content": None, "tool_calls": [called]},
            {
                "role": "tool",
                "tool_call_id": name,
                "content": json.dumps(
                    {"flights": [f"HAT{position:03d}" for position in range(40 + number)]}
                ),
            },
            {"role": "assistant", "content": f"Answer {turn}. " * 12},
        ]
    return talk
