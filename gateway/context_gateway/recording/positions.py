"""Finds where a Responses API request continues: the stored chat, parent message and new items.

A request identifies that position by `conversation`, by `previous_response_id`, by an item from
`/responses/compact`, or by sending a history that contains the output of an earlier response. That
output needs one of its ids unless the request names a user, because anyone can guess a text (S8).
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from context_gateway.base.admission import in_thread_if_large
from context_gateway.protocol.errors import ApiError, Json, needs_store, not_found
from context_gateway.protocol.fingerprints import TURN_PREFIX, History, without_fingerprint
from context_gateway.protocol.histories import is_system
from context_gateway.protocol.ids import Group, group_of, is_chain, random_text
from context_gateway.protocol.items import (
    CALLS,
    COMPACTION,
    REFERENCE,
    RESULTS,
    envelopes_first,
    loaded_tools,
    output_digest,
    prefix_digests,
)
from context_gateway.protocol.requests import Request
from context_gateway.recording.chain import ALL_ITEMS, Chain, Record, Stored, View, stored_response
from context_gateway.recording.recognition import Match, best_of, find_matches, match_in
from context_gateway.recording.tenants import Known, Tenant
from context_gateway.recording.users import (
    SHARED,
    USER,
    are_different,
    missing_metadata,
    other_user,
    user_of,
)
from contextstore import NotFound

ANCHORS_MAX = 4
"""The maximum number of earlier responses to fetch from the store when a request resends its
history, and the ids in that history are used to find the stored chat."""

Digests = Callable[[int], str]
"""A function that returns the keyed hash of the first n input items of a request."""


@dataclass(frozen=True, slots=True)
class Position:
    """Where a request continues a stored chat: the chat, the parent message and the new items."""

    chain: Chain | None
    """The stored chat that the request continues, or None if the request starts a new chat."""
    parent_seq: int
    """The sequence number of the stored message that the new items follow, or 0 for none."""
    items: list[Json]
    """The request's input items that are not stored yet, and must be appended to the chat."""
    digest: str
    """A keyed hash of the request's input, as the client sent it."""
    needs_fork: bool = False
    """Whether the response must be stored in a copy of the chat. This is the case if
    `previous_response_id` names a response inside a conversation, which must stay unchanged."""
    assumed: Known | None = None
    """The gateway's cache entry for the previous response, or None if the cache was not used. That
    response may have been deleted since it was cached, so check it before writing."""
    may_have_tools: bool = False
    """Whether the stored chat may contain items that define extra tools, such as the results of a
    tool search. If false, the chat need not be scanned for tools."""
    metadata: Json = field(default_factory=dict)
    """The metadata fields that the request adds to an existing chat."""
    view: View | None = None
    """The part of the stored chat that this caller may read, if other callers may share the chat.
    None if the caller may read all of it."""
    carried: Carried | None = None
    """Hashes of the messages in the request. They are saved with the response, so that a later
    request without ids can find this chat. None if no hashes are to be saved."""


class Carried(NamedTuple):
    """Hashes of the chat history that a request contains. They are saved with the response, so that
    a later request without ids can find the same stored chat."""

    history: History
    fingerprint: str
    """A hash of the whole chat up to and including the request's last input item."""
    is_whole: bool
    """Whether the history is known to start at the beginning of the stored chat."""


async def find_position(
    tenant: Tenant | None, request: Request, names: Json, *, may_assume: bool = False
) -> Position:
    """Find which stored chat a request continues, after which message, and which items are new.

    `names` holds the request's `user` and `session`, if any. `may_assume` allows taking the
    previous response from a cache that may be stale (see `Position.assumed`). Raises `ApiError` if
    the request refers to missing or inaccessible data, or to another user's chat.
    """
    param = "previous_response_id" if request.body.previous_response_id else "input"
    if not (request.is_stored or request.names_stored):
        items = await in_thread_if_large(lambda: envelopes_first(request.items))
        return Position(None, 0, items, random_text())
    if tenant is None:
        raise needs_store(param)
    if request.names_stored:
        position = await _named_position(tenant, request, may_assume=may_assume)
    else:
        position = await _position_of_history(tenant, request, names)
    user, missing = request.user, position.metadata
    has_references = any(item["type"] == REFERENCE for item in position.items)
    if position.chain is not None and (user or request.is_private or has_references):
        metadata = await position.chain.metadata()
        if are_different(user, user_of(metadata)):
            raise other_user("conversation" if request.conversation else param)
        missing = missing | missing_metadata(request, metadata)
        if USER in missing and metadata.get(SHARED) is True:
            position, missing = await _in_new_chain(position.chain, position), {}
        user = user or user_of(metadata)
    return replace(position, items=await resolved(tenant, position.items, user), metadata=missing)


async def _named_position(tenant: Tenant, request: Request, *, may_assume: bool) -> Position:
    """Find the stored chat and position for a request that refers to stored data by id, such as a
    `conversation` or a `previous_response_id`.

    Input items of the type `item_reference` are returned as they are, without being looked up.
    """
    previous, items = request.body.previous_response_id, request.items
    seed = request.conversation or previous or ""
    digests = await _digests(tenant, seed, items)
    digest = digests(len(items))
    if may_assume and (group := group_of(previous)):
        chain = Chain(tenant, group.chain)
        if (known := chain.known) is not None and known.response_id == previous:
            return Position(chain, known.seq, items, digest, assumed=known)
    if request.conversation:
        chain = await find_conversation(tenant, request.conversation, "conversation")
        last = stored_response(newest := await chain.newest())
        parent_seq, items = newest["seq"] if newest else 0, _without_repeats(newest, items, digests)
        has_tools = last.record.may_have_tools if last else parent_seq > 0
        return Position(chain, parent_seq, items, digest, may_have_tools=has_tools)
    if not previous and (anchor := await _find_anchor(tenant, items, digests, request.user)):
        return _after(*anchor, digest)
    if marks := [at for at, item in enumerate(items) if item["type"] == COMPACTION]:
        rules = [*filter(is_system, items[: marks[-1]])]
        previous, items = items[marks[-1]]["encrypted_content"], rules + items[marks[-1] + 1 :]
    if previous:
        return _after(*await _find_previous(tenant, previous), items, digest)
    return Position(None, 0, items, digest)


async def _position_of_history(tenant: Tenant, request: Request, names: Json) -> Position:
    """Find where a request continues if it contains its whole history: by the ids in the history,
    or else by matching its text."""
    # The store can erase and recall chats by any metadata field, so only requests with equal
    # metadata may match each other.
    hasher = tenant.hasher.scoped([request.chat_metadata(), names.get("session")])
    items = request.items
    digests = await _digests(tenant, "", items)
    history = await in_thread_if_large(lambda: History(hasher, envelopes_first(items)))
    position = Position(None, 0, items, digests(len(items)))
    anchor = await _find_anchor(tenant, items, digests, request.user)
    start = len(items) - len(anchor[2]) if anchor else 0
    # A client that drops item ids still sends tool call ids. Answers after the last id may
    # therefore be stored too, and can only be found by their text.
    if not anchor or start < max(history.answer_ends, default=0):
        match = await _permitted_match(tenant, request, history)
        if match and match.earlier_messages > start:
            return await _after_match(match, position.digest)
    if anchor:
        chain, stored, new = anchor
        position = _after(chain, stored, new, position.digest)
        if not stored.record.fingerprint or new != items[start:]:
            return position
        return await _carrying(position, history, stored.record.fingerprint, start, is_whole=False)
    return await _carrying(position, history, "", 0, is_whole=True)


async def _permitted_match(tenant: Tenant, request: Request, history: History) -> Match | None:
    """Compare `history` with the stored chats that the caller has a right to: those of its user, or
    else the one from which it has got an id. A response's id would reveal any other match."""
    if request.user:
        names = {USER: request.user}
        return best_of(await find_matches(tenant, "conv_", history, names), names)
    groups = dict.fromkeys(filter(None, map(_response_of, reversed(request.items))))
    for group in islice(groups, ANCHORS_MAX):
        # An id that merely contains the chat's id proves nothing, so its response must exist.
        if found := await find_response(tenant, group.response_id):
            return await match_in(found[0], history, None)
    return None


def _after(chain: Chain, stored: Stored, items: list[Json], digest: str) -> Position:
    """Return the position at which a request continues a chat directly after the response `stored`,
    with `items` as its new input."""
    record = stored.record
    needs_fork, has_tools = "conversation" in record.response, record.may_have_tools
    return Position(
        chain, stored.seq, items, digest, needs_fork, may_have_tools=has_tools, view=record.view
    )


async def _after_match(match: Match, digest: str) -> Position:
    """Return the position after the stored messages that match the start of a request's history."""
    history, origin = match.history, match.alignment.origin
    # Store the new question as this response's input, even if an earlier attempt has stored it.
    count = match.earlier_messages
    parent_seq, after_seq = match.seq_at(count - 1), 0
    if origin:  # Either message may have a newer copy on another branch, so take the lower bound.
        first = next(filter(history.is_compared, range(count)))
        after_seq = min(match.seqs[origin], match.seq_at(first) - 1)
    position = Position(
        match.chain,
        parent_seq,
        [],
        digest,
        may_have_tools=bool(loaded_tools(history.messages[:count])),
        metadata={} if SHARED in match.metadata else {SHARED: True},
        view=View(history.prompt, after_seq, parent_seq),
    )
    before = match.alignment.fingerprints[count - 1]
    return await _carrying(position, history, before, count, is_whole=not origin)


async def _carrying(
    position: Position, history: History, before: str, start: int, *, is_whole: bool
) -> Position:
    """Return a copy of `position` whose new items are those of `history` from index `start` on.

    Each item is tagged with a hash of the chat up to that item, so that later requests can find it.
    `before` is the hash of the chat before index `start`.
    """
    items, last = await in_thread_if_large(lambda: history.with_fingerprints(before, start))
    return replace(position, items=items, carried=Carried(history, last, is_whole))


async def _in_new_chain(chain: Chain, position: Position) -> Position:
    """Redirect a request from the stored chat `chain` to a new chat. The input of the returned
    `Position` is the earlier items that the caller may read, followed by the request's new
    items."""
    earlier = await chain.history(position.view, position.parent_seq, ALL_ITEMS, is_visible=True)
    new = map(without_fingerprint, position.items)
    return Position(None, 0, [*(item for _, item in earlier.items), *new], position.digest)


async def _digests(tenant: Tenant, seed: str, items: Sequence[Json]) -> Digests:
    plain = await in_thread_if_large(lambda: prefix_digests(seed, items))
    return lambda count: tenant.hasher.short(plain[count])


async def with_loaded_tools(request: Request, position: Position) -> Request:
    """Return the request with its tools extended by those that items of the chat define, such as
    the results of a tool search. Both stored and new items are scanned."""
    loaded = loaded_tools(position.items)
    if position.chain is not None and position.may_have_tools:
        loaded[:0] = await position.chain.loaded_tools(position.view, position.parent_seq)
    return request.with_loaded(loaded) if loaded else request


async def resolved(tenant: Tenant, items: Sequence[Json], user: str | None) -> list[Json]:
    """Return the items with each `item_reference` replaced by the stored item that it names.

    Items of the type `compaction` are removed, because they only point to an earlier response.
    Raises `ApiError` if a referenced item is missing, or belongs to a user other than `user`.
    """
    groups = [group_of(item["id"]) for item in items if user and item["type"] == REFERENCE]
    for name in {group.chain for group in groups if group is not None}:
        if are_different(user, user_of(await Chain(tenant, name).metadata())):
            raise other_user("input")
    found = [await _resolved(tenant, item) for item in items if item["type"] != COMPACTION]
    return await in_thread_if_large(lambda: envelopes_first(found))


async def find_conversation(tenant: Tenant, name: str, param: str | None = None) -> Chain:
    """Return the conversation with the id `name`. Raises `ApiError` if it does not exist."""
    return (await describe_conversation(tenant, name, param))[0]


async def describe_conversation(
    tenant: Tenant, name: str, param: str | None = None
) -> tuple[Chain, Json]:
    """Return the conversation with the id `name`, and the store's JSON for it, which includes its
    metadata and creation time. Raises `ApiError` if it does not exist."""
    try:
        if is_chain(name):
            chain = Chain(tenant, name)
            if (info := await chain.get())["status"] == "active" and not _is_findable(info):
                return chain, info
    except NotFound:
        pass
    raise not_found("conversation", name, param)


async def find_response(tenant: Tenant, response_id: str) -> tuple[Chain, Stored] | None:
    if (group := group_of(response_id)) is None:
        return None
    chain = Chain(tenant, group.chain)
    stored = await chain.response(response_id)
    return None if stored is None else (chain, stored)


def previous_not_found(response_id: str) -> ApiError:
    text = f"Previous response with id {response_id[:100]!r} not found. Send the history again."
    return ApiError(400, "previous_response_not_found", text, "previous_response_id")


def _is_findable(info: Json) -> bool:
    """Whether a request without ids can be matched to this stored chat by the text of its messages.

    Several callers may share such a chat, so it must not be readable as a conversation.
    """
    # Every response id contains its chat's id. If that worked as a conversation id, one caller
    # could read the messages of the others.
    fields = info["metadata"].items()
    return any(name.startswith(TURN_PREFIX) and value is True for name, value in fields)


async def _find_previous(tenant: Tenant, response_id: str) -> tuple[Chain, Stored]:
    if (found := await find_response(tenant, response_id)) is None:
        raise previous_not_found(response_id)
    return found


def _without_repeats(newest: Json | None, items: list[Json], digests: Digests) -> list[Json]:
    """Return the input items without those that the conversation already contains. This is for
    Vercel's AI SDK, which sends the question and earlier tool results again with each new
    result."""
    stored = stored_response(newest)
    if stored is None or not stored.record.waits_for_results:
        return items
    count, group = stored.record.sent_items, group_of(stored.record.response["id"])
    if count < len(items) and group is not None and group.answers(digests(count)):
        items = items[count:]
    if not any(item["type"] in RESULTS for item in items):
        return items
    return [item for item in items if _response_of(item) != group]


async def _find_anchor(
    tenant: Tenant, items: list[Json], digests: Digests, user: str | None
) -> tuple[Chain, Stored, list[Json]] | None:
    """Find the newest stored response that the client has sent back unchanged as part of `items`.

    Returns the stored chat, that response, and the items after it. Returns None if there is no such
    response, if the items before it were edited, or if it belongs to another user.
    """
    indexes: defaultdict[Group, list[int]] = defaultdict(list)
    for index, item in enumerate(items):
        if item["type"] == COMPACTION:
            indexes.clear()
        elif (group := _response_of(item)) is not None:
            indexes[group].append(index)
    left = ANCHORS_MAX
    for group, own in reversed(indexes.items()):
        if not group.answers(digests(own[0])):
            continue
        found = await find_response(tenant, group.response_id)
        if found is not None and _is_unchanged(tenant, [items[at] for at in own], found[1].record):
            if user and are_different(user, user_of(await found[0].metadata())):
                return None
            return *found, [items[at] for at in range(own[0], len(items)) if at not in own]
        if not (left := left - 1):
            break
    return None


def _response_of(item: Json) -> Group | None:
    """Identify the response that generated this item, by parsing the item's id. Returns None if the
    item is not model output from this gateway."""
    # Clients may drop the `id` of a tool call, but they keep its `call_id`.
    group = group_of(item.get("id")) or (
        group_of(item.get("call_id")) if item["type"] in CALLS else None
    )
    return group if group is not None and group.is_response else None


def _is_unchanged(tenant: Tenant, items: Sequence[Json], record: Record) -> bool:
    sent = [
        record.outputs.get(item["id"], "?")
        if item["type"] == REFERENCE
        else output_digest(tenant.hasher, item)
        for item in items
    ]
    return sorted(filter(None, sent)) == sorted(filter(None, record.outputs.values()))


async def _resolved(tenant: Tenant, item: Json) -> Json:
    if item["type"] != REFERENCE:
        return item
    group = group_of(item["id"])
    if group is None or (found := await Chain(tenant, group.chain).item(item["id"])) is None:
        raise not_found("item", item["id"], "input")
    return found[1]
