"""Requests that play turns in one chat of a served node, and look at the result."""

from dataclasses import dataclass
from typing import Any

from support.nodes.in_process import Served
from support.turns.outputs import Json, OpenAi

MODEL = OpenAi("answer")


@dataclass
class Talk:
    """A question's id is its first word, which is also the default token of its worker."""

    one: Served
    id: str = "chat"

    async def call(self, method: str, path: str, **body: Any) -> Any:
        return await self.one.ask(method, f"/contexts/{self.id}{path}", body or None)

    async def ask(self, text: str, user: str = "ann", **fields: Any) -> Any:
        name = text.split(maxsplit=1)[0]
        message = {"id": name, "role": "user", "content": text}
        body = {"token": name, "message": message} | fields
        return await self.call("POST", f"/turns?create=true&user={user}", **body)

    async def write(self, token: str, messages: list[Json] | None = None, **fields: Any) -> Any:
        return await self.call("POST", f"/turns/{token}/messages", messages=messages, **fields)

    async def talk(self, text: str, answer: str, **fields: Any) -> None:
        begun = await self.ask(text, **fields)
        assert "token" in begun, begun
        await self.write(begun["token"], MODEL.answer(answer))

    async def use_tool(self, token: str, result: str, call_id: str = "a") -> None:
        await self.write(token, MODEL.calls("", [call_id]))
        await self.write(token, MODEL.results({call_id: result}))

    async def append(self, *messages: Json) -> None:
        await self.call("POST", "/messages", messages=messages)

    async def invite(self, user: str) -> None:
        await self.call("PUT", "/members", add=[user])

    async def withdraw(self, message: int | str, **fields: Any) -> list[int]:
        told = await self.call("POST", "/withdraw", message=message, reason="No.", **fields)
        return told["seqs"]

    async def erase(self, seq: int) -> Any:
        return await self.call("DELETE", f"/messages/{seq}")

    async def stored(self) -> list[Json]:
        return (await self.call("GET", "/messages?branch=all&limit=1000"))["messages"]

    async def seqs_with(self, words: str) -> list[int]:
        return [each["seq"] for each in await self.stored() if words in str(each["parts"])]

    async def page(self) -> list[str]:
        """The text of each message that a page shows, or the reason that it shows instead."""
        shown = (await self.call("GET", "/ui/messages"))["messages"]
        texts = [" ".join(filter(None, (at.get("text") for at in one["parts"]))) for one in shown]
        return [
            f"[{one['metadata']['error']}]" if one["metadata"].get("withdrawn") is True else text
            for one, text in zip(shown, texts, strict=True)
        ]

    async def window(self) -> str:
        return str((await self.call("GET", "/context?format=openai"))["messages"])
