"""What the node does with tool calls when writers and pages send them in unusual ways."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.nodes.in_process import Served, served

Json = dict[str, Any]


@dataclass
class HttpChat:
    node: Served

    async def begin(self, token: str, **body: Any) -> Any:
        fields = {"token": token, "hold_calls": True, "retry": True, **body}
        return await self.node.ask("POST", "/contexts/c/turns?create=true", fields)

    async def ask(self, text: str, **body: Any) -> Any:
        """Send a question whose text is also its id and its token."""
        return await self.begin(text, message={"id": text, "role": "user", "content": text}, **body)

    async def write(self, token: str, **body: Any) -> Any:
        return await self.node.ask("POST", f"/contexts/c/turns/{token}/messages", body)

    async def status_of(self, path: str, **body: Any) -> int:
        return (await self.node.api.call("POST", f"/v1/contexts/c{path}", body)).status

    async def messages(self, query: str = "") -> list[Json]:
        return list((await self.node.ask("GET", f"/contexts/c/messages{query}"))["messages"])


@asynccontextmanager
async def new_chat(folder: Path) -> AsyncIterator[HttpChat]:
    async with served(folder, shards=1) as node:
        yield HttpChat(node)


def calling(*ids: str, **arguments: Any) -> list[Json]:
    call = {"type": "tool_call", "name": "pay", "input": arguments}
    return [{"role": "assistant", "parts": [{**call, "tool_call_id": id} for id in ids]}]


def result(id: str, text: str = "Paid") -> list[Json]:
    return [{"role": "tool", "tool_call_id": id, "content": text}]


def approval(id: str) -> list[Json]:
    return [{"call_id": id, "approved": True}]


@pytest.mark.parametrize("pause", [["call_0"], True], ids=["named", "unnamed"])
async def test_h11_a_second_click_does_not_approve_the_next_call_with_that_id(
    tmp_path: Path, pause: object
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("call_0", euros=5), pause=pause)
        await chat.begin("click", decisions=approval("call_0"))
        await chat.write("click", messages=result("call_0"))
        await chat.write("click", messages=calling("call_0", euros=9000), pause=pause)

        again = await chat.begin("again", decisions=approval("call_0"))

        assert (again["state"], "token" in again) == ("paused", False)
        (id,) = (await chat.node.ask("GET", "/contexts/c"))["turn"]["undecided"]
        (call,) = (await chat.begin("next", decisions=approval(id)))["calls"]
        assert (call["arguments"], call["approved"]) == ({"euros": 9000}, True)


@pytest.mark.parametrize("regenerates", [False, True], ids=["question", "regeneration"])
async def test_h11_a_late_decision_does_not_approve_a_call_of_a_later_turn(
    tmp_path: Path, regenerates: bool
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("call_0", euros=5), pause=["call_0"])
        await (chat.begin("B", question="A", regenerate="r") if regenerates else chat.ask("B"))
        await chat.write("B", messages=calling("call_0", euros=9000), pause=["call_0"])

        assert await chat.status_of("/turns", decisions=approval("call_0")) == 409


@pytest.mark.parametrize("pause", [["b"], True], ids=["named", "unnamed"])
async def test_h11_a_turn_cannot_pause_while_a_call_is_running(
    tmp_path: Path, pause: object
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("a", "b"), start=["a"])

        assert await chat.status_of("/turns/A/messages", pause=pause) == 422

        await chat.write("A", messages=result("a"), pause=pause)
        resumed = await chat.begin("click", decisions=approval("b"))
        assert [call["id"] for call in resumed["calls"]] == ["b"]
