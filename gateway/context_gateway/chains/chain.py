"""Reads the messages of a stored chat as the responses and items of the Responses API."""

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
"""A `limit` that means "all items": more items than fit into the memory of one request."""


class View(msgspec.Struct, frozen=True):
    """The part of a stored chat that one caller may read, namely the messages that the caller sent.

    A view is needed when a chat was found by matching text instead of by id. Other callers may have
    written the rest: earlier messages, the system prompt, and the ids and reasoning of the matching
    messages. None of that is shown to this caller or sent to the model.
    """

    prompt: list[Json]
    """The system messages at the start of the caller's history. They replace the stored ones."""
    after_seq: int
    """The sequence number of the last stored message before the caller's history, or 0."""
    equal_seq: int
    """The sequence number of the last stored message that matched the caller's history. Messages in
    (`after_seq`, `equal_seq`] only match the caller's; later ones were written by this caller."""


class Record(msgspec.Struct, frozen=True):
    """The data of a response other than its input and output items, stored as its last message.

    A record contains none of the items' text, so erasing an item's message removes that text.
    """

    response: Json
    """The response object of the API, with an empty `output`."""
    parent_seq: int
    """The sequence number of the message before the response's input, or 0 if there is none."""
    input_seq: int
    """The sequence number of the last message before the response's output."""
    outputs: dict[str, str]
    """Maps the id of each output item to a hash of its content (`output_digest`)."""
    sent_items: int
    """The number of input items in the client's request."""
    waits_for_results: bool
    may_have_tools: bool = True
    """Whether an earlier item in the chat may have loaded additional tools. If false, the search
    for such tools stops at this response."""
    request: str = ""
    """A hash of the request (`Attempt.body`), by which a retry is recognized."""
    fingerprint: str = ""
    """The fingerprint (running hash) of the last output item, if the request contained its whole
    history. Otherwise an empty string."""
    view: View | None = None

    def as_message(self) -> Json:
        # The store indexes a part for search, except for its `metadata`.
        part = {"type": RECORD_PART, "metadata": msgspec.to_builtins(self)}
        message: Json = {"id": self.response["id"], "role": "assistant", "parts": [part]}
        if usage := self.response.get("usage"):
            message["usage"] = {**usage, "model": self.response["model"]}
        if self.fingerprint:
            message["metadata"] = {FINGERPRINT: self.fingerprint}
        if self.view is not None:
            # The store did not build this window, so it must not calibrate its token counts with
            # this usage. It never calibrates with a message that has `inserted_at`.
            message["inserted_at"] = datetime.now(UTC).isoformat()
        return message


class Stored(NamedTuple):
    """A stored response: its `Record`, and the sequence number of the message that contains it."""

    seq: int
    record: Record


class Listed(NamedTuple):
    """A page of items in the requested order, each paired with its sequence number."""

    items: list[tuple[int, Json]]
    has_more: bool


class Chain:
    """Reads one stored chat (a context of the store) with the permissions of one API key. Methods
    raise the errors of the store's client."""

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
        """Return the chat's metadata, or an empty dict if the chat does not exist."""
        try:
            return dict((await self.get())["metadata"])
        except NotFound:
            return {}

    async def forks(self) -> list[ContextInfo]:
        """Return the chats that were forked from this conversation to continue one of its
        responses."""
        wanted = {"forked_from": self.tenant.prefix + self.id}
        found = self.tenant.store.list(metadata=wanted, status="any")
        # A client can set the same metadata keys on a conversation, but only with string values.
        return [each async for each in found if type(each.metadata.get("forked_at_seq")) is int]

    async def message(self, message_id: str, **query: Any) -> Json | None:
        """Return the stored message with this id, or None if the chat or message does not exist."""
        try:
            return await self.get(f"/messages/by-id/{quote(message_id, safe='')}", **query)
        except NotFound:
            return None

    async def response(self, response_id: str) -> Stored | None:
        """Return the stored response with this id, or None if it never existed or was deleted."""
        return stored_response(await self.message(response_id))

    async def item(self, item_id: str) -> tuple[int, Json] | None:
        """Return an item's sequence number and the item, or None if it never existed or was
        deleted."""
        found = await self.message(item_id, format=FORMAT)
        if not (found and found["messages"]):
            return None
        return found["seq"], without_fingerprint(found["messages"][0])

    async def newest(self) -> Json | None:
        """Return a conversation's last message, ignoring the input of unfinished responses, or
        None.

        The message may not be on the store's active branch, which follows the newest input.
        """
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
        """Return up to `limit` items with sequence numbers in (`low_seq`, `high_seq`], from the
        branch that contains the message `head_seq`.

        The oldest item comes first unless `is_descending` is set. `is_visible` skips items that are
        hidden from the model.
        """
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
        """Return the newest `limit` items up to the message `head_seq`, oldest first.

        With a `view`, the result is restricted to what that caller may read, and starts with the
        caller's system messages, which get the sequence number 0.
        """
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
        """Return all input items of a response whose chat was found by matching text (see `View`).

        The matching items get new ids, because their stored ids would give access to another
        caller's responses.
        """
        view, group = record.view, group_of(record.response["id"])
        assert view is not None and group is not None
        own, items = Group(self.id, group.nonce, INPUT), []
        found = await self.history(view, record.input_seq, ALL_ITEMS)
        for at, (seq, item) in enumerate(found.items):
            if seq <= view.equal_seq:
                # Derive the id from `seq`, so that it stays the same if an earlier item is erased.
                number = len(view.prompt) + seq if seq else at
                item = {**item, "id": own.item_id(item["type"], number)}
            items.append(item)
        return items

    async def loaded_tools(self, view: View | None, head_seq: int) -> list[Any]:
        """Return the additional tools that the items up to the message `head_seq` have loaded,
        oldest first. With a `view`, only the items that the caller may read count."""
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
        """Whether the store removed anything from the window to keep it within a size limit."""
        if not window.body["rewritten_version"]:
            return False
        explained = await self.context.window("parts", at_version=window.version, explain=True)
        reasons = "trigger", "pause", "items", "bytes", "configuration"
        return any(each.get("reason") in reasons for each in explained.explanation)

    async def whole(self, stored: Stored) -> Json:
        """Return the complete response object, with the output items that have not been erased."""
        count = len(stored.record.outputs)
        found = await self.items(stored.seq - 1 - count, stored.seq - 1, stored.seq, count)
        # Look items up by id, because `envelopes_first` may have changed their stored order.
        by_id = {item["id"]: item for _, item in found.items}
        output = [as_listed(by_id[name]) for name in stored.record.outputs if name in by_id]
        return {**stored.record.response, "output": output}


def stored_response(message: Json | None) -> Stored | None:
    """Decode a message that contains a response's `Record`. Returns None for any other message."""
    match message:
        case {"seq": int(seq), "parts": [{"type": str(kind), "metadata": fields}]} if (
            kind == RECORD_PART
        ):
            return Stored(seq, msgspec.convert(fields, Record))
    return None
