"""Finds where a request goes on: its chain, the message that it follows, and its new items.

A request names its place by `conversation`, by `previous_response_id`, by an item of
`/responses/compact`, or by sending a whole history that has the output of an earlier response, with
or without its ids.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from context_gateway.admission import in_thread_if_large
from context_gateway.chains.chain import Chain, Record, Stored, stored_response
from context_gateway.chains.recognition import find_by_answers
from context_gateway.chains.tenants import Known, Tenant
from context_gateway.chains.users import are_different, missing_metadata, other_user, user_of
from context_gateway.protocol.errors import ApiError, Json, needs_store, not_found
from context_gateway.protocol.ids import Group, digest_text, group_of, is_chain, random_text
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
from contextstore import NotFound

ANCHORS_MAX = 4
"""Number of earlier responses that are looked up for one history."""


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
    is_guessed: bool = False
    """The chain was found by the text of answers, so the model gets nothing from it."""


async def find_place(tenant: Tenant | None, request: Request, *, may_assume: bool = False) -> Place:
    """Raises `ApiError` if the request names something that this tenant does not have, or a chat
    of another user. With `may_assume`, the caller checks `Place.assumed`."""
    param = "previous_response_id" if request.body.previous_response_id else "input"
    if not (request.is_stored or request.names_stored):
        return Place(None, 0, envelopes_first(request.items), random_text())
    if tenant is None:
        raise needs_store(param)
    place = await _named_place(tenant, request, may_assume=may_assume)
    user, missing = request.user, {}
    has_references = any(item["type"] == REFERENCE for item in place.items)
    if place.chain is not None and (user or request.is_private or has_references):
        metadata = await place.chain.metadata()
        if are_different(user, user_of(metadata)):
            raise other_user("conversation" if request.conversation else param)
        user, missing = user or user_of(metadata), missing_metadata(request, metadata)
    return replace(place, items=await resolved(tenant, place.items, user), metadata=missing)


async def _named_place(tenant: Tenant, request: Request, *, may_assume: bool) -> Place:
    """Its items still have their references."""
    previous, items = request.body.previous_response_id, request.items
    seed = request.conversation or previous or ""
    digests = await in_thread_if_large(lambda: prefix_digests(seed, items))
    chain, stored, parent_seq = None, None, 0
    if may_assume and (group := group_of(previous)):
        chain = Chain(tenant, group.chain)
        if (known := chain.known) is not None and known.response_id == previous:
            return Place(chain, known.seq, items, digest_text(digests[-1]), assumed=known)
    last, is_guessed = None, False
    if request.conversation:
        chain = await find_conversation(tenant, request.conversation, "conversation")
        last = stored_response(newest := await chain.newest())
        parent_seq, items = newest["seq"] if newest else 0, _without_repeats(newest, items, digests)
    elif anchor := None if previous else await _find_anchor(tenant, items, digests, request.user):
        chain, stored, items = anchor
    elif not request.names_stored:
        if found := await find_by_answers(tenant, items, request.user):
            (chain, stored, items), is_guessed = found, True
    else:
        marks = [at for at, item in enumerate(items) if item["type"] == COMPACTION]
        if marks:
            rules = [
                one for one in items[: marks[-1]] if one.get("role") in ("system", "developer")
            ]
            previous, items = items[marks[-1]]["encrypted_content"], rules + items[marks[-1] + 1 :]
        if previous:
            chain, stored = await _find_previous(tenant, previous)
    if stored is None:
        has_tools = last.record.may_have_tools if last else parent_seq > 0
        return Place(chain, parent_seq, items, digest_text(digests[-1]), may_have_tools=has_tools)
    needs_fork = "conversation" in stored.record.response
    digest, has_tools = digest_text(digests[-1]), stored.record.may_have_tools
    return Place(
        chain,
        stored.seq,
        items,
        digest,
        needs_fork,
        may_have_tools=has_tools,
        is_guessed=is_guessed,
    )


async def with_loaded_tools(request: Request, place: Place) -> Request:
    """The request, with the tools that the stored items and the new ones have loaded."""
    loaded = loaded_tools(place.items)
    if place.chain is not None and place.may_have_tools:
        loaded[:0] = await place.chain.loaded_tools(place.parent_seq)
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
            if (info := await chain.get())["status"] == "active":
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


async def _find_previous(tenant: Tenant, response_id: str) -> tuple[Chain, Stored]:
    if (found := await find_response(tenant, response_id)) is None:
        raise previous_not_found(response_id)
    return found


def _without_repeats(newest: Json | None, items: list[Json], digests: list[bytes]) -> list[Json]:
    """With each result of a tool, the AI SDK sends the question and the earlier results again."""
    stored = stored_response(newest)
    if stored is None or not stored.record.waits_for_results:
        return items
    count, group = stored.record.sent_items, group_of(stored.record.response["id"])
    if count < len(items) and group is not None and group.digest == digest_text(digests[count]):
        items = items[count:]
    if not any(item["type"] in RESULTS for item in items):
        return items
    return [item for item in items if _response_of(item) != group]


async def _find_anchor(
    tenant: Tenant, items: list[Json], digests: list[bytes], user: str | None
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
        if group.digest != digest_text(digests[own[0]]):
            continue
        found = await find_response(tenant, group.response_id)
        if found is not None and _is_unchanged([items[at] for at in own], found[1].record):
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


def _is_unchanged(items: Sequence[Json], record: Record) -> bool:
    sent = [
        record.outputs.get(item["id"], "?") if item["type"] == REFERENCE else output_digest(item)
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
