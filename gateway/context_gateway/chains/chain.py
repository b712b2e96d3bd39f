"""Reads the messages of one context as responses and items."""

import asyncio
from datetime import UTC, datetime
from itertools import dropwhile
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from context_gateway.chains.tenants import CHAINS_MAX, Known, Tenant
from context_gateway.protocol.errors import Json
from context_gateway.protocol.histories import is_system
from context_gateway.protocol.ids import INPUT, Group, group_of
from context_gateway.protocol.items import FORMAT, as_listed
from context_gateway.protocol.recognition import FINGERPRINT, essence, without_fingerprint
from contextstore import ContextInfo, NotFound, Window

RECORD_PART = "data-response"
ALL_ITEMS = 10**6
"""As a limit for items: more than fit into the memory of a request."""


class View(msgspec.Struct, frozen=True):
    """What the caller of a response has sent, if its chain was found by equal messages.

    Other callers may have written the rest of that chain: earlier messages, the system prompt, and
    the ids and the reasoning of the equal messages. None of that is shown or given to the model.
    """

    prompt: list[Json]
    """The system messages at the beginning of the caller's history."""
    after_seq: int
    equal_seq: int
    """The messages in (`after_seq`, `equal_seq`] have the same essence as the caller's. The later
    ones are the caller's own."""


class Record(msgspec.Struct, frozen=True):
    """What a response is beside its messages. It has none of their text, so that erasing a message
    is enough."""

    response: Json
    """Without `output`."""
    parent_seq: int
    """The message before its input; 0 for none."""
    input_seq: int
    """The last message before its output."""
    outputs: dict[str, str]
    """By id, the `output_digest` of each item."""
    sent_items: int
    """The number of items that the client sent."""
    waits_for_results: bool
    may_have_tools: bool = True
    """False if no item before it has loaded tools."""
    request: str = ""
    """The `Attempt.body` of its request."""
    fingerprint: str = ""
    """That of its last item, if its request had the whole history."""
    view: View | None = None

    def as_message(self) -> Json:
        # The store searches a part, except its `metadata`.
        part = {"type": RECORD_PART, "metadata": msgspec.to_builtins(self)}
        message: Json = {"id": self.response["id"], "role": "assistant", "parts": [part]}
        if usage := self.response.get("usage"):
            message["usage"] = {**usage, "model": self.response["model"]}
        if self.fingerprint:
            message["metadata"] = {FINGERPRINT: self.fingerprint}
        if self.view is not None:
            # The window was not the store's, so the usage must not correct the store's counts. It
            # never does for a message that says when it was written.
            message["inserted_at"] = datetime.now(UTC).isoformat()
        return message


class Stored(NamedTuple):
    seq: int
    record: Record


class Listed(NamedTuple):
    """Items in the order of the request, each with its seq."""

    items: list[tuple[int, Json]]
    has_more: bool


class Chain:
    """A context as one tenant sees it. Methods raise the errors of the store's client."""

    def __init__(self, tenant: Tenant, chain_id: str) -> None:
        self.id = chain_id
        self.tenant = tenant
        self.context = tenant.store.context(chain_id)
        self.path = f"/v1/contexts/{quote(tenant.prefix + chain_id, safe='')}"
        self.turn = tenant.shared.turns.setdefault(self.path, asyncio.Lock())

    @property
    def known(self) -> Known | None:
        return self.tenant.shared.known.get(self.path)

    def remember(self, known: Known) -> None:
        chains = self.tenant.shared.known
        chains.pop(self.path, None)
        chains[self.path] = known
        if len(chains) > CHAINS_MAX:
            del chains[next(iter(chains))]

    async def get(self, path: str = "", **query: Any) -> Json:
        found: Json = await self.tenant.store.request("GET", self.path + path, query=query)
        return found

    async def exists(self) -> bool:
        try:
            return bool(await self.get())
        except NotFound:
            return False

    async def metadata(self) -> Json:
        """Empty if there is no such context."""
        try:
            return dict((await self.get())["metadata"])
        except NotFound:
            return {}

    async def forks(self) -> list[ContextInfo]:
        """The chains that began at a response of this conversation."""
        wanted = {"forked_from": self.tenant.prefix + self.id}
        found = self.tenant.store.list(metadata=wanted, status="any")
        # Clients can give a conversation these fields too, but only with strings.
        return [each async for each in found if type(each.metadata.get("forked_at_seq")) is int]

    async def message(self, message_id: str, **query: Any) -> Json | None:
        """None if there is no such context or message."""
        try:
            return await self.get(f"/messages/by-id/{quote(message_id, safe='')}", **query)
        except NotFound:
            return None

    async def response(self, response_id: str) -> Stored | None:
        """None if it never existed, or is deleted."""
        return stored_response(await self.message(response_id))

    async def item(self, item_id: str) -> tuple[int, Json] | None:
        """With its seq. None if it never existed, or is deleted."""
        found = await self.message(item_id, format=FORMAT)
        if not (found and found["messages"]):
            return None
        return found["seq"], without_fingerprint(found["messages"][0])

    async def newest(self) -> Json | None:
        """The end of a conversation: its last message that is no input of an unfinished response.
        It may be on another branch than the active one, which follows the newest input."""
        before: int | None = None
        while True:
            page = await self.context.page(
                before_seq=before, limit=8, branch="all", media="reference"
            )
            for message in page.messages[::-1]:
                group = group_of(message.get("id"))
                if group is None or group.nonce != INPUT:
                    return message
            if (before := page.previous) is None:
                return None

    async def items(
        self,
        low_seq: int,
        high_seq: int,
        head_seq: int,
        limit: int,
        *,
        is_descending: bool = False,
        is_visible: bool = False,
    ) -> Listed:
        """Up to `limit` items in (`low_seq`, `high_seq`] of the branch that has `head_seq`, the
        oldest first unless `is_descending`. `is_visible` leaves out hidden ones."""
        found: list[tuple[int, Json]] = []
        cursor: int | None = high_seq + 1 if is_descending else low_seq
        while cursor is not None and len(found) <= limit and low_seq < high_seq:
            query = {"before_seq" if is_descending else "after_seq": cursor}
            count = min(2 * limit + 1, 1000)
            page = await self.get(
                "/messages", through=head_seq, limit=count, format=FORMAT, **query
            )
            rows = [*zip(page["seqs"], map(without_fingerprint, page["messages"]), strict=True)]
            hidden = set(page.get("hidden", ()) if is_visible else ())
            rows = [row for row in rows if low_seq < row[0] <= high_seq and row[0] not in hidden]
            found += reversed(rows) if is_descending else rows
            cursor = page["previous" if is_descending else "next"]
            if cursor is not None and not low_seq < cursor <= high_seq:
                break
        return Listed(found[:limit], len(found) > limit)

    async def history(
        self, view: View | None, head_seq: int, limit: int, *, is_visible: bool = False
    ) -> Listed:
        """The newest `limit` items up to `head_seq` that a caller with this view may get, the
        oldest first. The items of the view's prompt have the seq 0."""
        low_seq = view.after_seq if view else 0
        found = await self.items(
            low_seq, head_seq, head_seq, limit, is_descending=True, is_visible=is_visible
        )
        rows = found.items[::-1]
        if view is not None:
            equal = [(seq, essence(item)) for seq, item in rows if seq <= view.equal_seq]
            kept = dropwhile(lambda row: is_system(row[1]), ((s, e) for s, e in equal if e))
            rows = [*((0, item) for item in view.prompt), *kept, *rows[len(equal) :]]
        return Listed(rows, found.has_more)

    async def viewed_input(self, record: Record) -> list[Json]:
        """The whole input of a response that has a view. The equal items get ids of their own,
        because the stored ones would lead to another caller's responses."""
        view, group = record.view, group_of(record.response["id"])
        assert view is not None and group is not None
        own, items = Group(self.id, group.nonce, INPUT), []
        found = await self.history(view, record.input_seq, ALL_ITEMS)
        for at, (seq, item) in enumerate(found.items):
            if seq <= view.equal_seq:
                # By its seq, an item keeps its id if an earlier one is erased.
                number = len(view.prompt) + seq if seq else at
                item = {**item, "id": own.item_id(item["type"], number)}
            items.append(item)
        return items

    async def loaded_tools(self, view: View | None, head_seq: int) -> list[Any]:
        """The tools that the items of a `history` have loaded, the oldest first."""
        found: list[Any] = []
        cursor: int | None = head_seq + 1
        while cursor is not None:
            query = {"through": head_seq, "before_seq": cursor, "media": "reference"}
            page = await self.get("/messages", limit=100, **query)
            for message in reversed(page["messages"]):
                if (stored := stored_response(message)) and not stored.record.may_have_tools:
                    return found
                if view is not None and message["seq"] <= view.after_seq:
                    return found
                match message["parts"]:
                    case [{"type": "additional_tools", "tools": list(tools)}] | [
                        {"item": "tool_search_output", "output": {"tools": list(tools)}}
                    ]:
                        found[:0] = tools
            cursor = page["previous"]
        return found

    async def has_lost(self, window: Window) -> bool:
        """Whether the window lacks something because it was too large."""
        if not window.body["rewritten_version"]:
            return False
        explained = await self.context.window("parts", at_version=window.version, explain=True)
        reasons = "trigger", "pause", "items", "bytes", "configuration"
        return any(each.get("reason") in reasons for each in explained.explanation)

    async def whole(self, stored: Stored) -> Json:
        """A response with the items of its output that are not erased."""
        count = len(stored.record.outputs)
        found = await self.items(stored.seq - 1 - count, stored.seq - 1, stored.seq, count)
        by_id = {item["id"]: item for _, item in found.items}  # An envelope may have moved.
        output = [as_listed(by_id[name]) for name in stored.record.outputs if name in by_id]
        return {**stored.record.response, "output": output}


def stored_response(message: Json | None) -> Stored | None:
    """None unless the message is a record."""
    match message:
        case {"seq": int(seq), "parts": [{"type": str(kind), "metadata": fields}]} if (
            kind == RECORD_PART
        ):
            return Stored(seq, msgspec.convert(fields, Record))
    return None
