"""Finds where a request goes on: its chain, the message that it follows, and its new items.

A request names its place by `conversation`, by `previous_response_id`, by an item of
`/responses/compact`, or by sending a whole history that has the output of an earlier response, with
or without its ids.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from context_gateway.admission import in_thread_if_large
from context_gateway.chains.chain import ALL_ITEMS, Chain, Record, Stored, View, stored_response
from context_gateway.chains.recognition import Match, find_match
from context_gateway.chains.tenants import Known, Tenant
from context_gateway.chains.users import (
    SHARED,
    USER,
    are_different,
    missing_metadata,
    other_user,
    user_of,
)
from context_gateway.protocol.errors import ApiError, Json, needs_store, not_found
from context_gateway.protocol.histories import is_system
from context_gateway.protocol.ids import Group, Hasher, group_of, is_chain, random_text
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
from context_gateway.protocol.recognition import TURN_PREFIX, History, without_fingerprint
from context_gateway.protocol.requests import Request
from contextstore import NotFound

ANCHORS_MAX = 4
"""Number of earlier responses that are looked up for one history."""

Digests = Callable[[int], str]
"""Gives the hash of so many first items of a request."""


@dataclass(frozen=True, slots=True)
class Place:
    chain: Chain | None
    """None at the beginning of a new one."""
    parent_seq: int
    items: list[Json]
    """Those that are not stored yet, without references."""
    digest: str
    """Of the input as it was sent."""
    needs_fork: bool = False
    """The parent is in a conversation, which this request must not change."""
    assumed: Known | None = None
    """The parent was not looked up, as it is the response of this. It may be deleted by now."""
    may_have_tools: bool = False
    """Whether stored items may have loaded tools."""
    metadata: Json = field(default_factory=dict)
    """The fields that the request adds to an existing chat."""
    view: View | None = None
    """Set if other callers may have written to the chain. Its window is then the library's."""
    carried: "Carried | None" = None
    """Set if the next request may find this response by the text of its history."""


class Carried(NamedTuple):
    """The history that a request carries, and how it lies in its chain."""

    history: History
    fingerprint: str
    """That of its last item."""
    is_whole: bool
    """Whether it is known to begin where the chain does."""


async def find_place(
    tenant: Tenant | None, request: Request, names: Json, *, may_assume: bool = False
) -> Place:
    """`names` are those of `chat_names`. Raises `ApiError` if the request names something that this
    tenant does not have, or a chat of another user. With `may_assume`, the caller checks
    `Place.assumed`."""
    param = "previous_response_id" if request.body.previous_response_id else "input"
    if not (request.is_stored or request.names_stored):
        return Place(None, 0, envelopes_first(request.items), random_text())
    if tenant is None:
        raise needs_store(param)
    if request.names_stored:
        place = await _named_place(tenant, request, may_assume=may_assume)
    else:
        # The store erases and recalls by any field of the metadata.
        hasher = tenant.hasher.scoped([request.chat_metadata(), names.get("session")])
        place = await _place_of_history(tenant, request, hasher)
    user, missing = request.user, place.metadata
    has_references = any(item["type"] == REFERENCE for item in place.items)
    if place.chain is not None and (user or request.is_private or has_references):
        metadata = await place.chain.metadata()
        if are_different(user, user_of(metadata)):
            raise other_user("conversation" if request.conversation else param)
        missing = missing | missing_metadata(request, metadata)
        if USER in missing and metadata.get(SHARED) is True:
            place, missing = await _in_new_chain(place.chain, place), {}
        user = user or user_of(metadata)
    return replace(place, items=await resolved(tenant, place.items, user), metadata=missing)


async def _named_place(tenant: Tenant, request: Request, *, may_assume: bool) -> Place:
    """For a request that names something stored. Its items still have their references."""
    previous, items = request.body.previous_response_id, request.items
    seed = request.conversation or previous or ""
    digests = await _digests(tenant, seed, items)
    digest = digests(len(items))
    if may_assume and (group := group_of(previous)):
        chain = Chain(tenant, group.chain)
        if (known := chain.known) is not None and known.response_id == previous:
            return Place(chain, known.seq, items, digest, assumed=known)
    if request.conversation:
        chain = await find_conversation(tenant, request.conversation, "conversation")
        last = stored_response(newest := await chain.newest())
        parent_seq, items = newest["seq"] if newest else 0, _without_repeats(newest, items, digests)
        has_tools = last.record.may_have_tools if last else parent_seq > 0
        return Place(chain, parent_seq, items, digest, may_have_tools=has_tools)
    if not previous and (anchor := await _find_anchor(tenant, items, digests, request.user)):
        return _after(*anchor, digest)
    if marks := [at for at, item in enumerate(items) if item["type"] == COMPACTION]:
        rules = [*filter(is_system, items[: marks[-1]])]
        previous, items = items[marks[-1]]["encrypted_content"], rules + items[marks[-1] + 1 :]
    if previous:
        return _after(*await _find_previous(tenant, previous), items, digest)
    return Place(None, 0, items, digest)


async def _place_of_history(tenant: Tenant, request: Request, hasher: Hasher) -> Place:
    """For a request that carries its history: by the ids in it, or else by its text."""
    items = request.items
    digests = await _digests(tenant, "", items)
    history = await in_thread_if_large(lambda: History(hasher, envelopes_first(items)))
    place = Place(None, 0, items, digests(len(items)))
    anchor = await _find_anchor(tenant, items, digests, request.user)
    start = len(items) - len(anchor[2]) if anchor else 0
    # A client that drops ids still sends those of calls, so later answers may be stored too.
    if not anchor or start < max(history.answer_ends, default=0):
        match = await find_match(tenant, "conv_", history, request.user)
        if match and match.earlier_messages > start:
            return _after_match(match, place.digest)
    if anchor:
        chain, stored, new = anchor
        place = _after(chain, stored, new, place.digest)
        if not stored.record.fingerprint or new != items[start:]:
            return place
        return _carrying(place, history, stored.record.fingerprint, start, is_whole=False)
    return _carrying(place, history, "", 0, is_whole=True)


def _after(chain: Chain, stored: Stored, items: list[Json], digest: str) -> Place:
    """The place after a response whose id the caller has."""
    record = stored.record
    needs_fork, has_tools = "conversation" in record.response, record.may_have_tools
    return Place(
        chain, stored.seq, items, digest, needs_fork, may_have_tools=has_tools, view=record.view
    )


def _after_match(match: Match, digest: str) -> Place:
    """The place after the stored messages that are equal to the beginning of a history."""
    history, origin = match.history, match.alignment.origin
    # The question belongs to its response, also if it is stored from an earlier try.
    count = match.earlier_messages
    parent_seq, after_seq = match.seq_at(count - 1), 0
    if origin:  # Either message may have a newer copy on another branch.
        first = next(filter(history.is_compared, range(count)))
        after_seq = min(match.seqs[origin], match.seq_at(first) - 1)
    place = Place(
        match.chain,
        parent_seq,
        [],
        digest,
        may_have_tools=bool(loaded_tools(history.messages[:count])),
        metadata={} if SHARED in match.metadata else {SHARED: True},
        view=View(history.prompt, after_seq, parent_seq),
    )
    before = match.alignment.fingerprints[count - 1]
    return _carrying(place, history, before, count, is_whole=not origin)


def _carrying(place: Place, history: History, before: str, start: int, *, is_whole: bool) -> Place:
    """The place, with the items of the history from `start` on and their fingerprints."""
    items, last = history.with_fingerprints(before, start)
    return replace(place, items=items, carried=Carried(history, last, is_whole))


async def _in_new_chain(chain: Chain, place: Place) -> Place:
    """The same input, for a chain of its own."""
    earlier = await chain.history(place.view, place.parent_seq, ALL_ITEMS, is_visible=True)
    new = map(without_fingerprint, place.items)
    return Place(None, 0, [*(item for _, item in earlier.items), *new], place.digest)


async def _digests(tenant: Tenant, seed: str, items: Sequence[Json]) -> Digests:
    plain = await in_thread_if_large(lambda: prefix_digests(seed, items))
    return lambda count: tenant.hasher.short(plain[count])


async def with_loaded_tools(request: Request, place: Place) -> Request:
    """The request, with the tools that the stored items and the new ones have loaded."""
    loaded = loaded_tools(place.items)
    if place.chain is not None and place.may_have_tools:
        loaded[:0] = await place.chain.loaded_tools(place.view, place.parent_seq)
    return request.with_loaded(loaded) if loaded else request


async def resolved(tenant: Tenant, items: Sequence[Json], user: str | None) -> list[Json]:
    """The items with the stored ones in place of references, for a chat of this user. Raises
    `ApiError`."""
    groups = [group_of(item["id"]) for item in items if user and item["type"] == REFERENCE]
    for name in {group.chain for group in groups if group is not None}:
        if are_different(user, user_of(await Chain(tenant, name).metadata())):
            raise other_user("input")
    found = [await _resolved(tenant, item) for item in items if item["type"] != COMPACTION]
    return envelopes_first(found)


async def find_conversation(tenant: Tenant, name: str, param: str | None = None) -> Chain:
    """Raises `ApiError` if there is none."""
    return (await describe_conversation(tenant, name, param))[0]


async def describe_conversation(
    tenant: Tenant, name: str, param: str | None = None
) -> tuple[Chain, Json]:
    """With the store's description of its context. Raises `ApiError` if there is none."""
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
    """Whether other callers can continue this context by equal messages. The id of each response
    has that of its context, which therefore must not work as the id of a conversation."""
    fields = info["metadata"].items()
    return any(name.startswith(TURN_PREFIX) and value is True for name, value in fields)


async def _find_previous(tenant: Tenant, response_id: str) -> tuple[Chain, Stored]:
    if (found := await find_response(tenant, response_id)) is None:
        raise previous_not_found(response_id)
    return found


def _without_repeats(newest: Json | None, items: list[Json], digests: Digests) -> list[Json]:
    """With each result of a tool, the AI SDK sends the question and the earlier results again."""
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
    """The last response of a history up to which nothing was changed, and the items after it. None
    if its chat is another user's."""
    positions: defaultdict[Group, list[int]] = defaultdict(list)
    for position, item in enumerate(items):
        if item["type"] == COMPACTION:
            positions.clear()
        elif (group := _response_of(item)) is not None:
            positions[group].append(position)
    left = ANCHORS_MAX
    for group, own in reversed(positions.items()):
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
    """The response that has the item in its output. Clients may drop the `id` of a call."""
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
