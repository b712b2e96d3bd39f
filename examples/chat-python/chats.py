"""The store, and the routes that list a user's chats and change them."""

from typing import Annotated

from fastapi import APIRouter, Body, Request
from fastapi.responses import PlainTextResponse
from login import User

from contextstore import AsyncStore, ContextStoreError

store = AsyncStore(app="example-chat")
chats = APIRouter(prefix="/chats")


async def refusal(request: Request, error: ContextStoreError):
    if error.page_status:  # The reason is about the request, so its user may read it.
        return PlainTextResponse(error.message, error.page_status)
    return PlainTextResponse("The chat is not available at the moment.", 503)


@chats.get("")
async def list_chats(user: User, cursor: str = ""):
    page = await store.list_page(user=user, newest_first=True, cursor=cursor or None)
    found = [{"id": at.id, "title": at.metadata.get("title") or at.preview} for at in page.contexts]
    return {"chats": found, "cursor": page.next_cursor}


@chats.put("/{chat_id}/title")
async def rename(chat_id: str, user: User, title: Annotated[str, Body(max_length=100)]):
    await (await store.open_chat(chat_id, user)).update(metadata={"title": title})


@chats.put("/{chat_id}/variant")
async def show_variant(chat_id: str, user: User, seq: Annotated[int, Body(ge=1)]):
    await (await store.open_chat(chat_id, user)).switch_branch(through=seq)


@chats.delete("/{chat_id}")
async def delete(chat_id: str, user: User):
    await (await store.open_chat(chat_id, user)).delete(purge_after="30d")
