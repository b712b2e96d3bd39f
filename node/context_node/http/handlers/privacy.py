"""Handlers that erase or export all contexts of a user, and read the audit trail."""

import re
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET

from context_node.admission.scheduler import in_slices
from context_node.base.security.key_format import Scope
from context_node.http import auth
from context_node.http.calls import DETAILS, REQUEST_ID, Call
from context_node.http.handlers.audiences import without_note
from context_node.http.handlers.contexts import closed_prefix
from context_node.http.handlers.media import exported
from context_node.http.handlers.member_exports import member_fields, only_exchanges_of
from context_node.http.handlers.messages import send_lines
from context_node.http.handlers.usage_exports import usage_line
from context_node.http.routing import ADMIN, HANDLER, JSON_LINES, READ, WRITE, Routes
from context_node.http.schema.bodies import ErasureBody
from context_node.http.schema.queries import AuditQuery, UserExportQuery
from context_node.http.schema.responses import (
    AuditEventResponse,
    AuditResponse,
    ErasureResponse,
    exported_fields,
    exported_own,
)
from context_node.service.privacy.audit import AuditPosition
from context_node.service.privacy.member_erasures import MemberPage
from context_node.service.privacy.selections import FIRST_PAGE, PageStart, Selection
from context_node.service.privacy.selectors import Selector
from context_node.service.privacy.user_usage import selected_usage
from context_node.state.api.chat_lists import only_of
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound, InvalidRequest, VersionConflict
from context_node.state.shard.audit import AuditEvent, AuditFilter, subject_hash
from context_node.state.shard.members import OWNER, user_id
from context_node.state.shard.sharing import RecallScope
from context_windows.window.items import timestamp

routes = Routes("Privacy")

_PREFIX = re.compile(r"[A-Za-z0-9._:~@-]*")
_CURSOR = re.compile(rf"([0-9a-f]{{8}})\.([0-9]{{1,5}})(k?)\.({_PREFIX.pattern})")
_AUDIT_CURSOR = re.compile(r"([0-9]{1,18})-([0-9]{1,5})-(-?[0-9]{1,18})")

_KEPT_PROFILES = (
    "Conversations outside the prefix also use the profiles in kept_profiles, so these stay. If one"
    " is the user's own, erase the user by that profile's metadata, or purge it by its id."
)
_KEPT_THREADS = (
    "LangGraph's checkpoints may still have some of the user's messages. Call the checkpointer's"
    " delete_thread for these threads: "
)


@routes.add(
    "POST",
    "/v1/erasures",
    WRITE,
    HANDLER,
    statuses=(200, 202),
    is_audited=True,
    makes_room=True,
    body_bytes_max=lambda limits: limits.metadata_bytes_max,
)
async def erase_contexts(call: Call, body: ErasureBody) -> ErasureResponse:
    """Permanently erase all contexts of a user.

    Select the contexts by id `prefix`, by `metadata`, or by both. The facts remembered about the
    user are erased too, unless other contexts still use them. With the field `user`, so are that
    user's exchanges in the chats of others, as far as those match the rest of the selector. So
    is the user's usage in accounts, unless `keep_usage` is set.

    One request erases about 1,000 contexts, or a member from about 50. If the status is 202, repeat
    the request with the returned cursor. A retry is safe. The API key needs the scopes `read` and
    `write`.
    """
    auth.require(call.identity, Scope.READ, "An erasure by prefix or metadata")
    details = call.request[DETAILS]
    details.is_recorded = not body.dry_run
    metadata = {
        name: value if isinstance(value, str) else msgspec.json.encode(value).decode()
        for name, value in body.metadata.items()
    }
    selector = _selector(call, body.prefix, metadata)
    # Tie the cursor to the selector and to `dry_run`. Continuing from a dry run's cursor would skip
    # contexts and still report the erasure as complete.
    check = subject_hash(f"{details.subject} {body.dry_run}")[:8]
    start = FIRST_PAGE if body.cursor is None else _page_start(body.cursor, check)
    closed = await closed_prefix(call, body.keep_forks or body.dry_run)
    selections, members = call.service.selections, call.service.member_erasures
    page, as_member = await selections.select(selector, start), MemberPage()
    selectors = await call.service.former_ids.selectors(selector)
    if page.next is None and (body.dry_run or body.if_selection is not None):
        joined = {id for each in selectors for id in await members.chats_of(each)}
        as_member = MemberPage(sorted(joined))
    selection = _selection(page, as_member)
    if body.if_selection not in (None, selection):
        raise VersionConflict(
            "Other contexts match than in the dry run, so this request has erased nothing. Repeat"
            " the dry run.",
            field="if_selection",
        )
    if not body.dry_run:
        actor = call.actor("selector")
        page = await selections.erase(selector, start, actor, closed, page)
        if page.next is None:
            as_member = await members.erase(selectors, actor, call.environment.renew_deadline)
    shared, threads = as_member.chats, as_member.threads
    if as_member.has_more:  # The next page begins after the last shard.
        page.next = PageStart(call.service.shard_map().shards, "", start.has_kept_profiles)
    if page.next is None and not body.dry_run:
        await call.service.old_rows.erase_selected(selectors, call.actor("selector"))
    if page.next is None and not (body.dry_run or body.keep_usage):
        await _erase_usage(call, selectors)  # Late, because a running answer would add to it.
    if page.next is None and not body.dry_run:
        await call.service.former_ids.drop_unneeded(selector, call.actor("selector"))
    if closed is not None:  # This includes the tasks that a failed attempt has left.
        await call.service.closings.finish_under(selector.prefix)
    obstacles = [_KEPT_PROFILES] if page.kept_profiles or start.has_kept_profiles else []
    obstacles += [_KEPT_THREADS + ", ".join(threads) + "."] if threads else []
    if page.next is None:
        # Also if nothing was found: the files of an earlier attempt may be there.
        obstacles += filter(None, [await call.service.leftovers.check()])
        obstacles += filter(None, [call.service.lineages.erasure_advice])
    details.count = len(page.contexts) + len(shared)
    call.status = 200 if page.next is None else 202
    return ErasureResponse(
        request_id=call.request[REQUEST_ID],
        dry_run=body.dry_run,
        complete=not (page.next or obstacles),
        contexts=len(page.contexts),
        messages=sum(one.messages for one in page.contexts),
        ids=sorted(one.id for one in page.contexts),
        next_cursor=page.next and _cursor(page.next, check),
        kept_profiles=sorted(page.kept_profiles),
        advice=" ".join(obstacles) or UNSET,
        shared=shared or UNSET,
        selection=selection if body.dry_run else UNSET,
    )


async def _erase_usage(call: Call, selectors: Sequence[Selector]) -> None:
    service = call.service
    for users in await selected_usage(selectors, service.lists, service.tenants):
        await service.account_sums.erase(users, call.actor("selector"))


def _selection(page: Selection, as_member: MemberPage) -> str:
    keys = sorted((context.id, context.incarnation) for context in page.contexts)
    return subject_hash(msgspec.json.encode([keys, as_member.chats]).decode())[:32]


@routes.add(
    "GET", "/v1/export", READ, HANDLER, is_stream=True, is_audited=True, content_type=JSON_LINES
)
async def export_contexts(
    call: Call, query: UserExportQuery, filters: dict[str, str]
) -> web.StreamResponse:
    """Stream all contexts of a user as JSON Lines.

    Select the contexts by id `prefix`, by `metadata.KEY=VALUE`, or by both. Each line holds one
    context, in the format that `contextstore import` accepts. With the field `user`, further
    lines have that user's exchanges in those chats of others that match the rest of the selector.
    If the user has used an account, a last line without messages has `account_usage`.
    """
    selector, details = _selector(call, query.prefix, filters), call.request[DETAILS]

    async def lines() -> AsyncIterator[bytes]:
        # The audit event keeps this outcome if the stream breaks off.
        details.count, details.outcome = 0, "incomplete"
        async for one in call.service.selections.selected(selector):
            if query.ids_only:
                yield msgspec.json.encode({"id": one.id}) + b"\n"
            else:
                async for chunk in _context_line(call, one.id, one.incarnation, query.notes):
                    yield chunk
            details.count += 1
        selectors = await call.service.former_ids.selectors(selector)
        chats_of = call.service.member_erasures.chats_of
        joined = [(id, each.user) for each in selectors for id in await chats_of(each)]
        for context_id, user in dict.fromkeys(joined):
            if query.ids_only:
                fields = await member_fields(call.service, context_id, user, selector.user)
                yield msgspec.json.encode(fields) + b"\n"
            else:
                async for chunk in _member_line(call, context_id, user, selector.user):
                    yield chunk
            details.count += 1
        if line := await usage_line(call.service, selectors):
            yield line
        details.outcome = "ok"

    return await send_lines(call, lines())


@routes.add("GET", "/v1/audit", ADMIN, HANDLER, tenant_scope=READ)
async def get_audit(call: Call, query: AuditQuery, filters: dict[str, str]) -> AuditResponse:
    """List erasures and administrative calls, the newest first.

    An admin key sees the whole audit trail. A tenant's key with the scope `read` sees only the
    actions taken with that tenant's keys.

    To find the erasures and exports of a user, repeat their `prefix` and `metadata.KEY=VALUE`.
    """
    fields = _selector_fields(query.prefix, filters)
    subject = _subject(fields) if fields else ""
    if query.context_id:
        if fields:
            raise InvalidRequest("Give context_id or a selector, not both.", field="context_id")
        auth.check_context(call.identity, query.context_id)
        subject = subject_hash(query.context_id)
    wanted = AuditFilter(
        action=query.action,
        key_name=query.key_name,
        request_id=query.request_id,
        subject=subject,
        prefix=call.identity.prefix,
        since_ms=_time_ms(query.since) if query.since else 0,
    )
    before = None if query.cursor is None else _position(query.cursor)
    page = await call.service.audit.audit(wanted, before, query.limit)
    cursor = None if page.next is None else "-".join(map(str, page.next))
    return AuditResponse(await in_slices(map(_event_response, page.events)), cursor)


def _selector(call: Call, prefix: str, metadata: Mapping[str, str]) -> Selector:
    """Build the filter that selects which contexts to erase or export, from an id prefix and
    metadata values.

    A hash of the filter is saved for the audit trail. Raises `InvalidRequest` if the filter is
    empty or malformed, and `Forbidden` if the API key may not access the prefix.
    """
    if not prefix and not metadata:
        raise InvalidRequest(
            "Give a prefix or metadata; without either, all contexts would be selected.",
            field="prefix",
        )
    if not _PREFIX.fullmatch(prefix):
        raise InvalidRequest(
            "prefix is the beginning of ids, without wildcards: only A-Z a-z 0-9 . _ : ~ @ -",
            field="prefix",
        )
    if "" in metadata.values():
        raise InvalidRequest(
            "A value of metadata is empty; give the value that identifies the user.",
            field="metadata",
        )
    fields = _selector_fields(prefix, metadata)
    details, identity = call.request[DETAILS], call.identity
    details.subject = _subject(fields)
    details.target = " ".join(fields)
    auth.check_context(identity, prefix or identity.prefix)
    prefix = prefix or identity.prefix
    tenant = call.service.tenants.of(prefix)
    profiles = [RecallScope(tenant, *field).profile_id for field in metadata.items()]
    is_apart = len(profiles) == 1 and not profiles[0].startswith(prefix)
    return Selector(prefix, metadata, profiles[0] if is_apart else "")


def _selector_fields(prefix: str, metadata: Mapping[str, str]) -> dict[str, str]:
    fields = {"prefix": prefix} if prefix else {}
    return fields | {f"metadata.{name}": metadata[name] for name in sorted(metadata)}


def _subject(fields: Mapping[str, str]) -> str:
    return subject_hash("&".join(f"{name}={text}" for name, text in fields.items()))


def _cursor(start: PageStart, check: str) -> str:
    return f"{check}.{start.shard}{'k' if start.has_kept_profiles else ''}.{start.after}"


def _page_start(cursor: str, check: str) -> PageStart:
    if (found := _CURSOR.fullmatch(cursor)) is None or found[1] != check:
        raise InvalidRequest(
            "cursor belongs to another selector or dry_run; start again without it.", field="cursor"
        )
    return PageStart(int(found[2]), found[4], bool(found[3]))


async def _context_line(
    call: Call, context_id: str, incarnation: int, has_notes: bool
) -> AsyncIterator[bytes]:
    """Export one context and all its messages as a single line of JSON, yielded in chunks.

    Yields nothing if the context has been permanently deleted. `incarnation` distinguishes it from
    any newer context that reuses its id.
    """
    try:
        view = await call.service.reads.get_context(context_id)
        own_fields = await call.service.chat_rows.own_fields(view.key)
        redact = None if has_notes else without_note
        chunks = exported(call.service, context_id, True, "parts", "inline", redact=redact)
        chunk = await anext(chunks, None)
    except ContextNotFound:
        return
    # A new context with the same id may belong to another user.
    if not ContextKey(context_id, incarnation).matches(view.key):
        return
    shown: dict[str, Any] = msgspec.to_builtins(view)
    if not has_notes:  # The owner is to get this file.
        own_fields = only_of(user_id(view.metadata.get(OWNER)), own_fields)
    async for piece in _line(exported_fields(shown) | exported_own(own_fields), chunk, chunks):
        yield piece


async def _member_line(call: Call, context_id: str, user: str, owner: str) -> AsyncIterator[bytes]:
    """As `_context_line`, for what a user has said in somebody else's chat."""
    try:
        redact = await only_exchanges_of(call.service, context_id, user)
        chunks = exported(call.service, context_id, True, "parts", "inline", redact=redact)
        chunk = await anext(chunks, None)
    except ContextNotFound:
        return
    fields = await member_fields(call.service, context_id, user, owner)
    async for piece in _line(fields, chunk, chunks):
        yield piece


async def _line(
    fields: Mapping[str, Any], chunk: bytes | None, chunks: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Yield a line of the export. Its messages are in `chunk` and the `chunks` that follow it."""
    yield msgspec.json.encode(fields)[:-1] + b',"messages":['
    is_after_line = False
    while chunk is not None:
        if chunk:  # It may end within a line.
            yield b"," * is_after_line + chunk.removesuffix(b"\n").replace(b"\n", b",")
            is_after_line = chunk.endswith(b"\n")
        chunk = await anext(chunks, None)
    yield b"]}\n"


def _time_ms(text: str) -> int:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidRequest(
            "since is a time such as 2026-05-03 or 2026-05-03T09:30:00Z.", field="since"
        ) from None
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)


def _position(cursor: str) -> AuditPosition:
    if (found := _AUDIT_CURSOR.fullmatch(cursor)) is None:
        raise InvalidRequest("cursor is not valid; start again without it.", field="cursor")
    return AuditPosition(*map(int, found.groups()))


def _event_response(event: AuditEvent) -> AuditEventResponse:
    actor = event.actor
    return AuditEventResponse(
        at=timestamp(event.at_ms),
        action=event.action,
        cause=actor.cause,
        outcome=event.outcome,
        key_id=actor.key_id or UNSET,
        key_name=actor.key_name or UNSET,
        request_id=actor.request_id or UNSET,
        subject=event.subject or UNSET,
        target=event.target or UNSET,
        seq=event.seq or UNSET,
        count=UNSET if event.count is None else event.count,
    )
