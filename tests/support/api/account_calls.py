"""Requests that play turns for accounts, and read their usage."""

from typing import Any

from support.api.turn_calls import Talk
from support.nodes.in_process import Served
from support.turns.outputs import Json

EVER = "2020-01-01T00:00:00Z"


def limit(**fields: Any) -> Json:
    return {"since": EVER, **fields}


def billed(input_tokens: int = 100, output_tokens: int = 10, model: str = "m", **more: Any) -> Json:
    """An answer with its usage."""
    usage = {"input_tokens": input_tokens, "output_tokens": output_tokens, "model": model}
    return {"role": "assistant", "content": "Yes.", "usage": usage, **more}


async def answered(talk: Talk, text: str, answer: Json | None = None, **fields: Any) -> None:
    """Play a whole turn, by default of ann in the account acme."""
    begun = await talk.ask(text, **{"account": "acme"} | fields)
    await talk.write(begun["token"], [answer or billed()])


async def begin(talk: Talk, user: str = "ann", **body: Any) -> Any:
    """Return the response to a request for a turn, even if it is refused."""
    path = f"/v1/contexts/{talk.id}/turns?create=true&user={user}"
    return await talk.one.api.call("POST", path, body)


def question(id: str) -> Json:
    return {"id": id, "role": "user", "content": f"{id}?"}


async def usage(one: Served, **body: Any) -> Any:
    return await one.ask("POST", "/accounts/usage", {"since": EVER, **body})


async def used(one: Served, by: str, **body: Any) -> dict[str, tuple[int, int]]:
    """The answers and the tokens of each row."""
    rows = (await usage(one, by=by, **body))["rows"]
    return {row["name"]: (row["answers"], row["tokens"]) for row in rows}
