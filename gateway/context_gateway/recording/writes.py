"""Writes a Responses API response to the store, in two steps.

First the input is stored, and the store returns the window for the model. After the model call, the
output is stored. The model, token budget, instructions and tools can differ for each request, so
they are sent with every request for a window.
"""

import asyncio
import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from context_gateway.base.admission import briefly, in_thread_if_large
from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.ids import ADDED, INPUT, Group, digest_text, random_text
from context_gateway.protocol.items import FORMAT
from context_gateway.recording.chain import Chain, Record
from context_gateway.recording.positions import Position
from context_gateway.recording.retries import Attempt
from context_gateway.recording.tenants import Known, Tenant
from context_gateway.recording.users import USER, are_different, other_user, user_of
from contextstore import AsyncContext, Conflict, Deleted, NotFound, Window

# Windows are read without `segments`, where the record of each response would appear as a gap. They
# are also read without cache breakpoints, because a self-hosted model may have the name of a hosted
# model.

BATCH_ITEMS, BATCH_BYTES = 500, 2 << 20
"""The limits for one append to the store: at most `BATCH_ITEMS` messages and `BATCH_BYTES` bytes.
Each is half of what the store accepts."""
ATTEMPTS, PAUSE_S = 40, 0.02

OF_REQUEST = ("model", "instructions", "tools")


@dataclass(frozen=True, slots=True)
class Opened:
    """A response in progress: its input is stored and ends at the sequence number `input_seq`, but
    its output is not stored yet."""

    parent_seq: int
    input_seq: int
    window: Window | None
    """The store's window for the model call, or None if the gateway builds the window itself."""
    items: Sequence[Json]

    def without_text(self) -> Opened:
        """Return a copy without the window's messages, to free memory while the model answers. Only
        the window's version number is kept, which is needed to store the output."""
        if self.window is None:
            return self
        return replace(self, window=Window({"version": self.window.version}))


async def writable_chain(
    tenant: Tenant, position: Position, attempt: Attempt
) -> tuple[Chain, bool]:
    """Return the stored chat to write the response to, and whether that chat is new.

    The caller must set up a new chat with `configure`. Raises `ApiError` if the request would
    continue another user's chat.
    """
    if position.chain is not None and not position.needs_fork:
        await _add_metadata(position.chain, position.metadata)
        return position.chain, False
    chain = Chain(tenant, attempt.chain_id())
    is_new = not (attempt.key and await chain.exists())
    if position.chain is not None:
        if is_new:
            # The request continues a response of a conversation, which must not change. So write to
            # a copy of the conversation.
            fork = {"seq": position.parent_seq, "id": tenant.prefix + chain.id}
            path, key = f"{position.chain.path}/fork", f"fork-{attempt.nonce()}"
            await tenant.store.request("POST", path, fork, key=key)
        try:
            # Check that the conversation still exists: a concurrent deletion may have missed the
            # fork.
            await position.chain.get()
            await _add_metadata(chain, position.metadata)
        except ApiError, NotFound:
            await chain.context.delete(purge=True)
            raise
    return chain, is_new


async def _add_metadata(chain: Chain, fields: Json) -> None:
    if USER in fields:
        # If two users claim the chat at the same time, the store keeps the first.
        present = (await change(chain, {"default_metadata": {USER: fields[USER]}}))["metadata"]
        if are_different(fields[USER], user_of(present)):
            raise other_user("user")
        fields = {name: value for name, value in fields.items() if present.get(name) != value}
    if fields:
        await chain.tenant.store.request("PATCH", f"{chain.path}/metadata", {"metadata": fields})


async def configure(
    chain: Chain, fields: Json, before: Json | None = None, *, key: str = ""
) -> Json:
    """Create or update a stored chat with the settings `fields`, and return its JSON.

    To update, pass the JSON from an earlier read as `before`. Then `NotFound` is raised if the chat
    was permanently deleted since that read. A repeated call with the same idempotency `key` does
    nothing.
    """
    key = key or random_text(20)
    info: Json = await chain.tenant.store.request("PUT", chain.path, fields, key=key)
    if before is not None and info["created_at"] != before["created_at"]:
        await chain.context.delete(purge=True)  # The chat was purged, and the PUT has recreated it.
        raise NotFound("The chat is deleted.")
    return info


async def update_forks(chain: Chain, old: Json, new: Json) -> None:
    """Apply a change of a conversation's metadata, from `old` to `new`, to the chats that were
    copied from the conversation. This ensures that deleting all chats of a user also finds the
    copies."""
    for fork in await chain.forks():
        # A copy keeps any value that it did not inherit from the old metadata.
        patch = {name: new[name] for name in new if fork.metadata.get(name) == old.get(name)}
        if patch:
            with suppress(NotFound, Deleted):
                path = f"{Chain(chain.tenant, fork.id).path}/metadata"
                await chain.tenant.store.request("PATCH", path, {"metadata": patch})


async def change(chain: Chain, fields: Json) -> Json:
    """Update the settings of an existing stored chat, and return the store's JSON for it. Raises
    `NotFound` or `Deleted` if the chat is gone."""
    if (info := await chain.get())["status"] != "active":  # A PUT would restore a deleted chat.
        raise Deleted("The context is deleted.")
    return await configure(chain, fields, info)


async def open_window(chain: Chain, position: Position, settings: Json) -> Opened:
    """Store a request's new input items in the chat, and get the window to send to the model.

    Repeating the call stores nothing twice. `settings` are the window's settings, such as `model`
    and `budget`, as keyword arguments for `AsyncStore.context`.
    """
    parent_seq, items, assumed = position.parent_seq, position.items, position.assumed
    group, batches = await _input_batches(
        chain, position, [settings.get(name) for name in OF_REQUEST]
    )
    context = chain.tenant.store.context(chain.id, **settings)
    async with chain.turn:
        window = None
        if len(batches) == 1:
            window = await _step(chain, context, parent_seq, batches[0], assumed)
        if window is not None:
            return Opened(parent_seq, window.body["head_seq"], window, items)
        await _check_parent(chain, assumed)
        input_seq = await _append_input(chain, position, group, batches)
        return Opened(parent_seq, input_seq, await _read(context, input_seq, None), items)


async def store_input(chain: Chain, position: Position) -> Opened:
    """Store a request's new items, without reading a window or changing the chat's settings."""
    async with chain.turn:
        group, batches = await _input_batches(chain, position, None)
        input_seq = await _append_input(chain, position, group, batches)
    return Opened(position.parent_seq, input_seq, None, position.items)


async def reread_window(chain: Chain, input_seq: int, settings: Json, budget: int | None) -> Window:
    """Read the window again for the input that ends at the message `input_seq`, using `settings`.
    If `budget` is given, the window has at most that many tokens."""
    context = chain.tenant.store.context(chain.id, **settings)
    async with chain.turn:
        return await _read(context, input_seq, budget)


async def commit(chain: Chain, opened: Opened, output: Sequence[Json], record: Record) -> None:
    """Finish storing a response whose input is already stored: append the model's `output`, and
    then a message with the response's details (`record`), in one atomic write."""
    messages, in_conversation = [*output, record.as_message()], "conversation" in record.response
    # In a conversation, the append must fail if anything but this input was added since the parent.
    last_seq = opened.parent_seq + len(opened.items) if in_conversation else None
    async with chain.turn:
        appended = None
        if (window := opened.window) is not None:
            try:
                # Try the active branch first: only there does the store calibrate its token counts
                # with the response's usage.
                appended = await chain.context.append(
                    messages, window=window, if_version=window.version, if_seq=last_seq
                )
            except Conflict as conflict:
                if isinstance(conflict, Deleted):
                    raise
        if appended is None:
            if opened.items and await _is_erased(chain, opened.input_seq):
                text = "The question was erased while the model answered. Send it again."
                raise ApiError(409, "input_erased", text)
            if in_conversation:
                return await _commit_last(chain, opened, output, record)
            appended = await chain.context.append(messages, parent=opened.input_seq, create=False)
        # Cache only simple cases. Conversations, loaded tools and views require a lookup.
        if not (in_conversation or record.may_have_tools or record.view):
            chain.remember(Known(appended.version, record.response["id"], appended.seq))


async def _commit_last(
    chain: Chain, opened: Opened, output: Sequence[Json], record: Record
) -> None:
    """Append a response at the current end of a conversation, even if other requests have added
    items while the model was answering."""
    for _ in range(ATTEMPTS):
        last_seq, newest = (await chain.context.info()).last_seq, await chain.newest()
        parent_seq, copies = opened.input_seq, list[Json]()
        # A conversation must not branch. If it has grown, copy this response's input to its end.
        if newest is not None and newest["seq"] != opened.parent_seq:
            parent_seq = newest["seq"]
            copies = named(Group(chain.id, random_text(), INPUT), opened.items)
            input_seq = last_seq + len(copies) if copies else parent_seq
            record = msgspec.structs.replace(record, parent_seq=parent_seq, input_seq=input_seq)
        try:
            messages = [*copies, *output, record.as_message()]
            await chain.context.append(messages, parent=parent_seq, if_seq=last_seq)
        except Conflict as conflict:
            await _pause(conflict)
        else:
            return await _erase_originals(chain, opened, parent_seq) if copies else None
    raise _busy()


async def _erase_originals(chain: Chain, opened: Opened, head_seq: int) -> None:
    """Erase the first copy of a response's input, after the input was stored again at the end of
    its conversation. Otherwise that text would remain where the API cannot read or delete it."""
    low, high, count = opened.parent_seq, opened.input_seq, len(opened.items)
    own, kept = [await chain.items(low, high, head, count) for head in (high, head_seq)]
    # Keep the items that an identical request has made part of the conversation.
    for seq in {seq for seq, _ in own.items} - {seq for seq, _ in kept.items}:
        await chain.context.erase_message(seq)


async def add_items(chain: Chain, items: Sequence[Json], attempt: Attempt) -> list[Json]:
    """Append items to a conversation, unless an earlier attempt of the request already did. Returns
    the items with their ids."""
    batch = named(Group(chain.id, attempt.nonce(), ADDED), items)
    async with chain.turn:
        for _ in range(ATTEMPTS):
            last_seq, newest = (await chain.context.info()).last_seq, await chain.newest()
            if attempt.key and await chain.message(batch[0]["id"], media="reference"):
                return batch
            try:
                parent_seq = newest["seq"] if newest else 0
                await chain.context.append(batch, format=FORMAT, parent=parent_seq, if_seq=last_seq)
                return batch
            except Conflict as conflict:
                await _pause(conflict)
    raise _busy()


async def add_record(chain: Chain, position: Position, response: Json) -> None:
    """Store a request's new input items, followed by a `response` that has no model output. This
    serves `POST /v1/responses/compact`, which calls no model."""
    parent_seq, items = position.parent_seq, position.items
    group = Group(chain.id, digest_text(response["id"].encode()), INPUT)
    input_seq = await _append(chain, parent_seq, [*_batches(group, items)])
    record = Record(response, parent_seq, input_seq, {}, len(items), False, view=position.view)
    await chain.context.append(record.as_message(), parent=input_seq)


def named(group: Group, items: Sequence[Json]) -> list[Json]:
    return [{**item, "id": group.item_id(item["type"], at)} for at, item in enumerate(items)]


def _batches(group: Group, items: Sequence[Json]) -> Iterator[list[Json]]:
    return in_batches(named(group, items))


def in_batches(items: Sequence[Json]) -> Iterator[list[Json]]:
    """Split items into batches that are each small enough for one append to the store."""
    batch, size = list[Json](), 0
    for item in items:
        own = len(msgspec.json.encode(item)) if len(items) > 1 else 0
        if batch and (size + own > BATCH_BYTES or len(batch) == BATCH_ITEMS):
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += own
    if batch:
        yield batch


async def _input_batches(
    chain: Chain, position: Position, settings: object
) -> tuple[Group, list[list[Json]]]:
    """Assign ids to a request's new items, and split them into batches for appending to the store.

    Returns the part that all the ids have in common, and the batches. Identical requests get
    identical ids, so a retry stores nothing twice.
    """

    def work() -> tuple[Group, list[list[Json]]]:
        request = msgspec.json.encode([chain.id, position.parent_seq, position.items, settings])
        group = Group(chain.id, chain.tenant.hasher.short(request), INPUT)
        return group, [*_batches(group, position.items)]

    return await in_thread_if_large(work)


async def _append_input(
    chain: Chain, position: Position, group: Group, batches: Iterable[list[Json]]
) -> int:
    """Append a request's input items, and return the sequence number of the last one."""
    for _ in range(ATTEMPTS):
        if (
            input_seq := await _append_unless_erased(chain, position.parent_seq, batches)
        ) is not None:
            return input_seq
        # The new ids follow from the old ones, so that a retry finds them too.
        group = group._replace(digest=chain.tenant.hasher.short(group.digest.encode()))
        batches = _batches(group, position.items)
    unique = group._replace(digest=random_text())
    return await _append(chain, position.parent_seq, _batches(unique, position.items))


async def _append_unless_erased(
    chain: Chain, head_seq: int, batches: Iterable[list[Json]]
) -> int | None:
    """Like `_append`, but return None if an identical request has stored these items, and some were
    erased since."""
    for batch in batches:  # Checking all at once would load a second copy of the whole input.
        parent_seq, head_seq = head_seq, await _append(chain, head_seq, [batch])
        if await _lacks_some(chain, parent_seq, head_seq, len(batch)):
            return None
    return head_seq


async def _check_parent(chain: Chain, assumed: Known | None) -> None:
    if assumed and await chain.response(assumed.response_id) is None:
        raise NotFound("The previous response is deleted.")


async def _step(
    chain: Chain, context: AsyncContext, parent_seq: int, batch: list[Json], assumed: Known | None
) -> Window | None:
    """Append the items in `batch` and get the resulting window, in a single request to the store.

    Returns None if the chat has changed since the items were appended. The caller must then read
    the window separately.
    """
    try:
        window = await context.step(
            "openai",
            batch,
            message_format=FORMAT,
            parent=parent_seq,
            if_version=None if assumed is None else assumed.version,
            segments=False,
            cache_marks=False,
            create=False,
        )
    except Conflict as conflict:
        if assumed is None or conflict.code != "version_conflict":
            raise
        await _check_parent(chain, assumed)
        return await _step(chain, context, parent_seq, batch, None)
    return window if window.appended and window.appended.version == window.version else None


async def _append(chain: Chain, parent_seq: int, batches: Iterable[list[Json]]) -> int:
    for batch in batches:
        appended = await chain.context.append(batch, format=FORMAT, parent=parent_seq, create=False)
        parent_seq = appended.seq
    return parent_seq


async def _lacks_some(chain: Chain, parent_seq: int, input_seq: int, count: int) -> bool:
    with briefly():
        return len((await chain.items(parent_seq, input_seq, input_seq, count)).items) < count


async def _is_erased(chain: Chain, seq: int) -> bool:
    page = await chain.context.page(after_seq=seq - 1, limit=1, branch="all", media="reference")
    return bool(page.erased)


async def _read(context: AsyncContext, head_seq: int, budget: int | None) -> Window:
    for _ in range(ATTEMPTS):
        await context.switch_branch(head=head_seq)
        window = await context.window("openai", budget=budget, segments=False, cache_marks=False)
        if window.body["head_seq"] == head_seq:
            return window
        await asyncio.sleep(random.uniform(0, PAUSE_S))
    raise _busy()


async def _pause(conflict: Conflict) -> None:
    if conflict.code != "version_conflict":
        raise conflict
    await asyncio.sleep(random.uniform(0, PAUSE_S))


def _busy() -> ApiError:
    return ApiError(503, "conversation_busy", "Many requests write to this chat. Retry.", None, "1")
