"""The life of a random chat: its forks, its deletion, and the erasure of its people."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from support.random_chats.copy_reference import (
    Origin,
    after_deletion,
    after_purge,
    after_restore,
    check_copy,
    check_fork,
    check_untouched,
    check_visibility,
    reached_from,
)
from support.random_chats.lifetimes import PURGE_AFTER_DAYS, check_deletion
from support.random_chats.rules import require
from support.random_chats.snapshots import Json, Snapshot, of_kind, words_of
from support.random_chats.worker import Action

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat

FORKS_MAX = 4


class Lives:
    def __init__(self, chat: RandomChat) -> None:
        self._chat, self._random = chat, chat.random

    def begin_afresh(self) -> None:
        self._origins = {self._chat.id: Origin(None, self._chat.people.owner)}
        """Those of the chat and its forks, by id."""

    def saved(self) -> Callable[[], None]:
        origins = dict(self._origins)
        return lambda: setattr(self, "_origins", origins)

    def alone(self) -> dict[Action, float]:
        """Return the actions, each of which gets a round of its own."""
        chat = self._chat
        weights: dict[Action, float] = {self.delete: 0.3, self.purge: 0.1}
        if len(chat.family) <= FORKS_MAX:
            weights |= {self.fork: 0.5, self.share: 0.5}
            weights |= {self.give_away: 0.2} if chat.people.owner else {}
        if len(self._visitable()) > 1:
            weights |= {self.visit: 0.5}
        return weights | self._erasure_of_member(0.5)

    def while_deleted(self) -> dict[Action, float]:
        people = self._chat.people
        weights = {self.restore: 5, self.purge: 0.5, people.erase: 1} | self._erasure_of_member(1)
        return weights | ({self._chat.intruders.intrude: 1} if people.owner else {})

    def _erasure_of_member(self, weight: float) -> dict[Action, float]:
        return {self.erase_member: weight} if self._chat.now.members else {}

    # --- forks --------------------------------------------------------------------------------

    async def fork(self) -> None:
        """Go on in a copy of the chat, whose turn has no worker."""
        await self._go_on_in(await self._fork({}))

    async def share(self) -> None:
        await self._fork({"visibility": "public"})

    async def give_away(self) -> None:
        """Make a copy for another user, which no erasure of a message may reach."""
        await self._fork({"user": self._chat.user_id("eve")})

    async def visit(self) -> None:
        others = [id for id in self._visitable() if id != self._chat.id]
        await self._go_on_in(self._random.choice(others))

    def _visitable(self) -> list[str]:
        owner = self._chat.people.owner
        return [id for id, at in self._origins.items() if at.owner == owner and not at.is_public]

    async def _fork(self, metadata: Json) -> str:
        chat, source = self._chat, self._chat.now
        body: Json = {"id": chat.name(chat.prefix), "metadata": metadata}
        if source.page and self._random.random() < 0.3:
            body["seq"] = self._random.choice(source.page).seq
        key = chat.name("key")
        id = (await chat.request("fork", chat.people.owner, "POST", "/fork", body, key=key))["id"]
        copy = await chat.snapshot(id)
        if not chat.site.has_faults:
            check_fork(source, body.get("seq", source.head), copy)
        owner = "eve" if "user" in metadata else chat.people.owner
        self._origins[id] = Origin(chat.id, owner, "visibility" in metadata)
        chat.family[id] = chat.references.fork(copy)
        if "seq" in body:  # It has the window of that time, with the pins of that time.
            chat.family[id].windows.pinned.clear()
            chat.family[id].windows.unpinned.clear()
        return id

    async def _go_on_in(self, id: str) -> None:
        chat = self._chat
        await chat.settle()
        if chat.site.has_faults:  # A stray request may still change the chat that is left.
            chat.family, self._origins = {id: chat.family[id]}, {id: self._origins[id]}
        await self._enter(id)

    async def _enter(self, id: str) -> None:
        chat = self._chat
        chat.id = id
        chat.family[id] = chat.references.fork(await chat.snapshot(id))
        chat.workers.clear()
        chat.people.forget()
        chat.calls.begin_epoch()
        if not chat.site.has_faults:
            await chat.check_window()

    async def check_forks(self, old: Snapshot, new: Snapshot) -> None:
        """A round has taken something from the chat. Check what became of its relatives."""
        chat = self._chat
        reached = set(reached_from(chat.id, self._origins))
        for id in [*chat.family]:
            if id != chat.id and not chat.reference.has_strays:
                before, after = await self._look_at(id)
                if id in reached:
                    check_copy((old, new), (before, after))
                else:
                    check_untouched(before, after, "a chat that is no fork of the same owner")

    async def _look_at(self, id: str) -> tuple[Snapshot, Snapshot]:
        """Return another chat of the family as it was, and as it is."""
        references = self._chat.family[id]
        before, after = references.turns.now, await self._chat.snapshot(id)
        references.turns.note_erased(words_of(before.messages) - words_of(after.messages))
        self._chat.family[id] = references.fork(after)
        return before, after

    # --- deletion -----------------------------------------------------------------------------

    async def delete(self) -> None:
        chat = self._chat
        chat.reference.round.interrupts = True
        has_time = self._random.random() < 0.5
        path = f"?purge_after={PURGE_AFTER_DAYS}d" if has_time else ""
        await chat.request("delete", chat.people.owner, "DELETE", path)
        check_deletion(await chat.site.peek(chat.id), has_time)
        await self._check_links(after_deletion(chat.id, self._origins, chat.id))

    async def restore(self) -> None:
        chat = self._chat
        view = await chat.call("GET", "")
        path = f"?incarnation={view['incarnation']}" if chat.people.owner else ""
        await chat.request("restore", chat.people.owner, "PUT", path, {})
        await self._check_links(after_restore(chat.id, self._origins))

    async def purge(self) -> None:
        """The same people go on under the same id, while the workers of the old chat are alive."""
        chat = self._chat
        # A stray request would create the chat again, or purge its successor.
        if chat.reference.has_strays:
            return await self.end()
        chat.reference.round.purges = True
        chat.lifetimes.note_purge()
        await chat.call("DELETE", "?purge=true", None, "context_not_found")
        await self._check_gone([chat.id])
        await self._check_links(after_purge(chat.id, self._origins))
        self._origins[chat.id] = Origin(None, chat.people.owner)
        chat.people.forget()

    async def _check_links(self, origins: dict[str, Origin]) -> None:
        """Adopt the origins after a deletion or a restore, and check the other chats."""
        chat, self._origins = self._chat, origins
        # Among faults, a request may still be on its way, or a shard may be down.
        for id in () if chat.site.has_faults else sorted(origins.keys() - {chat.id}):
            check_visibility(id, origins[id], await chat.site.peek(id))

    # --- the erasure of people ----------------------------------------------------------------

    async def erase_member(self) -> None:
        """Bob's exchanges leave the chat and all its forks, whoever owns them."""
        chat = self._chat
        old, sent = chat.now, chat.reference.round
        sent.interrupts = sent.erases_member = True
        body = {"metadata": {"user": chat.user_id("bob")}}
        narrowed = {"metadata": {**body["metadata"], "org": "another"}}
        planned = await chat.call("POST", "/v1/erasures", body | {"dry_run": True})
        require(chat.id in planned.get("shared", ()), "NAMED", f"a dry run gives {planned}")
        missed = await chat.call("POST", "/v1/erasures", narrowed)
        require("shared" not in missed, "NAMED", f"the erasure of {narrowed} gives {missed}")
        receipt = await chat.request("erase member", None, "POST", "/v1/erasures", body)
        require(receipt["complete"], "NAMED", f"the erasure of a member gives {receipt}")
        chat.billing.note_erasure("bob")
        bobs = words_of(chat.references.requests.exchanges_of("bob", old))
        for id in [id for id in chat.family if id != chat.id]:
            before, after = await self._look_at(id)
            own = words_of(chat.family[id].requests.exchanges_of("bob", before)) | bobs
            left = sorted(own & words_of(after.messages))
            gaps = " with tombstones" * before.has_tombstones
            require(not left, "COPY", f"an erased member's {left} stay in a fork{gaps}")
            lost = of_kind(words_of(before.messages) - words_of(after.messages) - own, "qacrn")
            require(not lost, "OTHERS", f"the erasure of a member took {lost} from a fork")

    async def end(self) -> None:
        """End the chat and its forks in one of several ways, and begin another."""
        chat = self._chat
        await chat.settle()
        ways = [self.erase_prefix, self.expire, *[self.erase_owner] * bool(chat.people.owner)]
        if not chat.site.has_faults:
            way = self._random.choice(ways)
            chat.seen[way.__name__] += 1
            await way()
            await chat.billing.check()
            await chat.billing.close_account()
        chat.begin_afresh()
        if self._random.random() < 0.3 and not chat.site.has_faults:
            await self._create()

    async def erase_prefix(self) -> None:
        prefix = self._chat.prefix
        await self._erase({"prefix": prefix}, [id for id in self._origins if id.startswith(prefix)])

    async def erase_owner(self) -> None:
        own = [id for id, origin in self._origins.items() if origin.owner == "ann"]
        await self._erase({"metadata": {"user": self._chat.user_id("ann")}}, own)
        self._chat.billing.note_erasure("ann")

    async def _erase(self, selector: Json, ids: Collection[str]) -> None:
        receipt = await self._chat.call("POST", "/v1/erasures", selector)
        is_right = receipt["complete"] and {*receipt["ids"]} <= {*ids}
        require(is_right, "NAMED", f"the erasure of {selector} gives {receipt}")
        self._chat.reference.round.purges = self._chat.id in ids
        await self._check_gone(ids)

    async def expire(self) -> None:
        chat = self._chat
        await chat.call("PUT", "", {"retention": "1s"})
        await chat.site.wait_s(4)
        chat.reference.round.purges = True
        await self._check_gone([chat.id])
        await chat.site.tick()  # No request waits for the links of an expired chat.
        await self._check_links(after_purge(chat.id, self._origins))

    async def _check_gone(self, ids: Collection[str]) -> None:
        chat = self._chat
        await chat.check()
        for id in [id for id in chat.family if id != chat.id]:
            before, after = await self._look_at(id)
            if id in ids:
                require(not after.view, "COPY", f"the fork {id} of an erased user stays")
            elif before.view:
                check_untouched(before, after, "a chat that was not purged")

    async def _create(self) -> None:
        """Let the node choose the new chat's id. Opening it with other settings changes nothing."""
        chat = self._chat
        metadata = {"user": chat.user_id("ann")} if chat.people.owner else {}
        view = await chat.call("POST", "/v1/contexts", {"metadata": metadata})
        chat.id = view["id"]
        opened = await chat.call("PUT", "?if_missing=true", {"retention": "1s"})
        require(opened == view, "LIFE", f"opening a chat has made it {opened}")
        chat.family = {chat.id: chat.new_references()}
        self._origins = {chat.id: Origin(None, chat.people.owner)}
