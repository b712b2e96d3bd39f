"""Requests that make a family of forks, and look at it."""

from typing import Any

from support.nodes.in_process import Served

ANN = {"user": "ann"}
PUBLIC = {"visibility": "public"}
SECRET = "My password is swordfish."


async def say(one: Served, id: str, text: str, **options: Any) -> None:
    body = {"message": {"role": "user", "content": text}, **options}
    await one.ask("POST", f"/contexts/{id}/messages", body)


async def share(one: Served, source_id: str, id: str, **more: Any) -> None:
    await one.fork(source_id, id=id, metadata=PUBLIC, **more)


async def holders(one: Served, word: str = "swordfish") -> set[str]:
    """Return the ids of the contexts that have this word on any branch, or in their window."""
    found = set()
    for id in await one.ids():
        reads = [await one.ask("GET", f"/contexts/{id}/{at}") for at in _READS]
        found |= {id} if word in str(reads) else set()
    return found


async def open_links(one: Served) -> set[str]:
    """Return the ids of the contexts that a visitor can read."""
    paths = {id: f"/v1/contexts/{id}/messages?user=" for id in await one.ids()}
    return {id for id, path in paths.items() if (await one.api.get(path)).status == 200}


_READS = "messages?branch=all", "context"
