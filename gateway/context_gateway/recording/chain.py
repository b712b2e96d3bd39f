"""Reads the messages of a stored chat as the responses and items of the Responses API."""

import asyncio
from datetime import UTC, datetime
from itertools import dropwhile
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from context_gateway.protocol.errors import Json
from context_gateway.protocol.fingerprints import FINGERPRINT, essence, without_fingerprint
from context_gateway.protocol.histories import is_system
from context_gateway.protocol.ids import INPUT, Group, group_of
from context_gateway.protocol.items import FORMAT, as_listed
from context_gateway.protocol.outputs import ending_marks
from context_gateway.recording.tenants import CHAINS_MAX, Known, Tenant
from contextstore import ContextInfo, NotFound, Window

RECORD_PART = "data-response"
ALL_ITEMS = 10**6
"""A value for the `limit` argument of `Chain.items` and `Chain.history` that is large enough to
return every item of a chat."""


class View(msgspec.Struct, frozen=True):
    """Describes which messages of a stored chat one caller may read, when the chat may be shared.

    A request without ids is matched to a stored chat by its text, so two callers who send the same
    messages can end up in one chat. Each may read only their own messages and the answers to them.
    Earlier messages, the stored system prompt, and the other caller's ids and reasoning stay
    hidden.
    """

    prompt: list[Json]
    """The system messages that the caller sent at the start of the request. They are used instead
    of the stored system messages, which another caller may have written."""
    after_seq: int
    """The caller may read only stored messages with a sequence number above this one. It is 0 if
    the caller sent the chat from its beginning."""
    equal_seq: int
    """The sequence number of the last stored message whose text equals a message that the caller
    sent. Another caller may have written the messages up to here, so their ids and reasoning are
    hidden."""


class Record(msgspec.Struct, frozen=True):
    """The details of a stored Responses API response, such as its status and token usage.

    They are saved as one extra message after the response's input and output. That message contains
    no text of the input or output, so erasing those messages leaves no copy behind.
    """

    response: Json
    """The response object as the Responses API returns it, but with an empty `output` list. The
    output items are stored as separate messages."""
    parent_seq: int
    """The sequence number of the message before the response's input, or 0 if there is none."""
    input_seq: int
    """The sequence number of the last message before the response's output."""
    outputs: dict[str, str]
    """Maps the id of each output item to a hash of its content. The hashes show whether a client
    has edited the output before sending it back."""
    sent_items: int
    """The number of input items in the client's request."""
    waits_for_results: bool
    may_have_tools: bool = True
    """Whether the chat up to this response may contain items that define extra tools, such as the
    results of a tool search. If false, later requests need not scan that part for tools."""
    request: str = ""
    """A hash of the request that produced this response. A retry has the same hash, and is answered
    with this response instead of a new model call."""
    fingerprint: str = ""
    """A hash of the whole chat up to the end of this response, by which a later request without ids
    can find it. Empty if the request did not contain the whole chat."""
    view: View | None = None

    def as_message(self) -> Json:
        # The store indexes a part for search, except for its `metadata`.
        part = {"type": RECORD_PART, "metadata": msgspec.to_builtins(self)}
        message: Json = {"id": self.response["id"], "role": "assistant", "parts": [part]}
        if usage := self.response.get("usage"):
            message["usage"] = {**usage, "model": self.response["model"]}
        reason = (self.response.get("incomplete_details") or {}).get("reason")
        message["metadata"] = ending_marks(reason, calls_tools=self.waits_for_results)
        if self.fingerprint:
            message["metadata"][FINGERPRINT] = self.fingerprint
        if self.view is not None:
            # The store did not build this window, so it must not calibrate its token counts with
            # this usage. It never calibrates with a message that has `inserted_at`.
            message["inserted_at"] = datetime.now(UTC).isoformat()
        return message


class Stored(NamedTuple):
    """A Responses API response as read from the store: its details (`record`), and the sequence
    number of the message in which they are saved (`seq`)."""

    seq: int
    record: Record


class Listed(NamedTuple):
    """One page of a stored chat's items (messages, tool calls and so on), as pairs of sequence
    number and item. `has_more` is true if further items exist."""

    items: list[tuple[int, Json]]
    has_more: bool


class Chain:
    """Reads one stored chat as responses and items of the Responses API, with the permissions of
    one API key. Methods raise the errors of the store's client."""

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
        """Return the stored chats that were created as copies of this conversation. The gateway
        makes such a copy when a request continues one of its responses by
        `previous_response_id`."""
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
        """Return the sequence number and content of the Responses API item with this id, or None if
        the item never existed or was deleted."""
        found = await self.message(item_id, format=FORMAT)
        if not (found and found["messages"]):
            return None
        return found["seq"], without_fingerprint(found["messages"][0])

    async def newest(self) -> Json | None:
        """Return the last message of a conversation, or None if it is empty. The input of requests
        that failed or are still running is skipped."""
        # Read all branches: the active one follows the newest input, even if that request failed.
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
        """Return up to `limit` stored items with sequence numbers in (`low_seq`, `high_seq`].

        A chat can have several branches; the one that contains the message `head_seq` is read. The
        oldest item comes first unless `is_descending` is set. `is_visible` skips items that are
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
        """Return the newest `limit` items up to the sequence number `head_seq`, oldest first.

        If several callers may share the chat, pass the current caller's `view` to get only what
        that caller may read. `is_visible` skips items that are hidden from the model.
        """
        low_seq = view.after_seq if view else 0
        found = await self.items(
            low_seq, head_seq, head_seq, limit, is_descending=True, is_visible=is_visible
        )
        rows = found.items[::-1]
        if view is not None:
            equal = [(seq, essence(item)) for seq, item in rows if seq <= view.equal_seq]
            kept = dropwhile(lambda row: is_system(row[1]), ((s, e) for s, e in equal if e))
            # The caller's system messages replace the stored ones, and get the sequence number 0.
            rows = [*((0, item) for item in view.prompt), *kept, *rows[len(equal) :]]
        return Listed(rows, found.has_more)

    async def viewed_input(self, record: Record) -> list[Json]:
        """Return all input items of a response in a chat that several callers may share, restricted
        to what the response's own caller may read."""
        view, group = record.view, group_of(record.response["id"])
        assert view is not None and group is not None
        own, items = Group(self.id, group.nonce, INPUT), []
        found = await self.history(view, record.input_seq, ALL_ITEMS)
        for at, (seq, item) in enumerate(found.items):
            # These items get new ids: their stored ids would give access to another caller's
            # responses.
            if seq <= view.equal_seq:
                # Derive the id from `seq`, so that it stays the same if an earlier item is erased.
                number = len(view.prompt) + seq if seq else at
                item = {**item, "id": own.item_id(item["type"], number)}
            items.append(item)
        return items

    async def loaded_tools(self, view: View | None, head_seq: int) -> list[Any]:
        """Return the extra tool definitions found in the chat's stored items, such as the results
        of a tool search, oldest first.

        Items after the sequence number `head_seq` are ignored, and so are items that `view` hides
        from this caller.
        """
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
        """Whether the store had to drop or shorten any of the chat's content to build this
        window."""
        if not window.body["rewritten_version"]:
            return False
        explained = await self.context.window("parts", at_version=window.version, explain=True)
        reasons = "trigger", "pause", "items", "bytes", "configuration"
        return any(each.get("reason") in reasons for each in explained.explanation)

    async def whole(self, stored: Stored) -> Json:
        """Return a stored response as the Responses API presents it, including its `output` list.
        Output items that were erased are left out."""
        count = len(stored.record.outputs)
        found = await self.items(stored.seq - 1 - count, stored.seq - 1, stored.seq, count)
        # Look items up by id, because `envelopes_first` may have changed their stored order.
        by_id = {item["id"]: item for _, item in found.items}
        output = [as_listed(by_id[name]) for name in stored.record.outputs if name in by_id]
        return {**stored.record.response, "output": output}


def stored_response(message: Json | None) -> Stored | None:
    """Decode the message in which the gateway saved a response's details, such as its status and
    token usage. Returns None for any other message."""
    match message:
        case {"seq": int(seq), "parts": [{"type": str(kind), "metadata": fields}]} if (
            kind == RECORD_PART
        ):
            return Stored(seq, msgspec.convert(fields, Record))
    return None
