"""How long a random chat is kept, and what may reach it from an earlier chat with its id."""

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from support.random_chats.rounds import Round
from support.random_chats.rules import require
from support.random_chats.snapshots import Json, Snapshot
from support.random_chats.worker import Action

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat

DAYS = {"100d": 100, "200d": 200, "300d": 300, "forever": 10**6}
"""The retentions that the actions choose. No chat lives that long."""
PURGE_AFTER_DAYS = 50


class Lifetimes:
    def __init__(self, chat: RandomChat) -> None:
        self._chat, self._random = chat, chat.random
        self._purged: dict[str, str] = {}
        """The incarnation of the last chat that was purged, by its id."""

    def alone(self) -> dict[Action, float]:
        weights: dict[Action, float] = {self.keep: 0.2, self.call_with_retention: 0.4}
        return weights | ({self.answer_purged: 1} if self._chat.id in self._purged else {})

    def note_purge(self) -> None:
        if view := self._chat.now.view:
            self._purged[self._chat.id] = view["incarnation"]

    async def keep(self) -> None:
        """The owner sets a retention, which the owner's next call tries to replace."""
        chat, kept = self._chat, self._random.choice([*DAYS])
        await chat.request("keep", chat.people.owner, "PUT", "", {"retention": kept})
        wanted = await self._call()
        found = (await chat.site.peek(chat.id)).get("retention")
        expected = max(kept, wanted, key=DAYS.__getitem__)
        require(found == expected, "LIFE", f"a call with {wanted} has made {kept} {found}")

    async def call_with_retention(self) -> None:
        chat = self._chat
        wanted = await self._call()
        found = (await chat.site.peek(chat.id)).get("retention", "")
        is_right = DAYS.get(found, 0) >= DAYS[wanted]
        require(is_right, "LIFE", f"the owner's call with {wanted} has left {found!r}")

    async def _call(self) -> str:
        chat, wanted = self._chat, self._random.choice([*DAYS])
        body = {"settings": {"retention": wanted}}
        await chat.request("keep", chat.people.owner, "POST", "/context", body)
        return wanted

    async def answer_purged(self) -> None:
        """A bot appends its answer to a window of the chat that had this id before."""
        chat = self._chat
        path = f"/messages?create=true&unless_answer=true&incarnation={self._purged[chat.id]}"
        body = {"message": {"role": "assistant", "content": chat.word("n")}}
        told = await chat.call("POST", path, body, "context_not_found")
        require("error" in told, "LIFE", "an answer for a purged chat has reached the next one")


def check_lifetime(old: Snapshot, new: Snapshot, sent: Round) -> None:
    """Compare how long a chat is kept before and after a round."""
    before, after = old.view, new.view
    if not after or before.get("incarnation") != after["incarnation"]:
        return
    kinds = {request.kind for request in sent.requests}
    is_same = "keep" in kinds or before.get("retention") == after.get("retention")
    require(is_same, "LIFE", f"{sorted(kinds)} has set the retention {after.get('retention')}")
    require(new.is_deleted or "purge_at" not in after, "LIFE", "an active chat is to be purged")
    if old.is_deleted != new.is_deleted and not old.is_busy and sent.is_alone:
        is_idle = before["updated_at"] == after["updated_at"]
        require(is_idle, "LIFE", f"{sorted(kinds)} has begun the retention again")


def check_deletion(view: Json, has_time: bool) -> None:
    """Check a chat that was just deleted, with or without a time to purge."""
    require(("purge_at" in view) == has_time, "LIFE", f"a deletion has left {view}")
    if has_time:
        deleted_at, expires_at = (
            datetime.fromisoformat(view[name]) for name in ("tombstoned_at", "expires_at")
        )
        is_right = expires_at - deleted_at == timedelta(days=PURGE_AFTER_DAYS)
        require(is_right, "LIFE", f"a chat that was deleted at {deleted_at} ends at {expires_at}")
