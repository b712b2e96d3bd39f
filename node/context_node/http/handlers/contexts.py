"""HTTP handlers that create, read, update, list, copy and delete contexts.

This module also validates a context's settings. The handlers for policies reuse that validation,
because policies have the same settings.
"""

import re
from collections.abc import Callable
from typing import Any, get_args

import msgspec
from msgspec import UNSET

from context_node.base.config.settings import HttpLimits
from context_node.base.durations import (
    AGE_UNITS,
    DURATION_CHARS_MAX,
    RETENTION_PATTERN,
    stored_retention,
)
from context_node.base.security.key_format import Identity
from context_node.http import auth
from context_node.http.calls import Call, valid_id
from context_node.http.handlers.audiences import context_for_visitor
from context_node.http.routing import (
    CONTEXT,
    HANDLER,
    JSON,
    MERGE_PATCH,
    PATH,
    READ,
    WRITE,
    WRITE_ERRORS,
    Routes,
)
from context_node.http.schema.bodies import (
    BranchBody,
    CallBody,
    ChatMembersBody,
    ContextBody,
    ForkBody,
    PatchBody,
    PolicyBody,
    SettingsBody,
)
from context_node.http.schema.queries import ContextQuery, DeleteQuery, ListQuery, PutQuery
from context_node.http.schema.responses import ContextsResponse
from context_node.http.users import User, no_such_chat, require_role
from context_node.service.contexts.writes import GENERATED_ID_BYTES
from context_node.service.pages.shown_ids import last_shown
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import (
    ContextNotFound,
    InvalidRequest,
    TooLarge,
    Unavailable,
    Unprocessable,
)
from context_node.state.api.ratings import RATINGS_LEVEL
from context_node.state.api.requests import (
    FOLLOW_POLICY,
    CallSettings,
    ChooseBranch,
    Fork,
    ListContexts,
    PatchMetadata,
    PolicyChoice,
    PutContext,
)
from context_node.state.api.searches import Recall
from context_node.state.api.views import ContextView, TurnState
from context_node.state.shard.branches import Branch, count_in
from context_node.state.shard.marked_answers import PROBLEMS
from context_node.state.shard.members import with_owner
from context_node.state.shard.metadata_limits import check_metadata
from context_node.state.shard.retention import LIFE_LEVEL, retention_ms
from context_windows.compaction.strategies import DEFAULT_NAME
from context_windows.formats.writing.preamble import check_instructions, check_tools, unwrapped
from context_windows.messages.parts import encode_json
from context_windows.messages.shapes import FormatError
from context_windows.window.ranges import merged

routes = Routes("Contexts", errors=WRITE_ERRORS)


@routes.add(
    "PUT", CONTEXT, WRITE, PATH, statuses=(200, 201), is_body_optional=True, checks_user=True
)
async def put_context(
    call: Call, context_id: str, query: PutQuery, body: ContextBody, key: str | None
) -> ContextView:
    """Create a context, or change its configuration.

    Omitted fields keep their values. A PUT without changes writes nothing. A PUT on a deleted
    context restores it, and reopens the forks that its deletion has closed."""
    operation = await _put(call, body, key)
    if query.if_missing:
        if query.if_revision is not None or body.withheld_seq or operation.gaps:
            text = "if_missing cannot be combined with if_revision, withheld_seq or gaps."
            raise InvalidRequest(text, field="if_missing")
        operation = msgspec.structs.replace(operation, if_missing=True)
    if query.keep_call_prompt:
        operation = msgspec.structs.replace(operation, keeps_call_prompt=True)
    if operation.gaps:
        await _check_gaps(call, context_id, Branch([*operation.gaps]))
    if call.user is not None:
        operation = await _for_user(call, call.user, context_id, operation)
    else:
        await call.check_access("owner")
    writes = call.service.writes
    if query.if_revision is None:
        is_created, view = await writes.put_context(context_id, operation)
    else:
        is_created, view = await writes.update_context(context_id, operation, query.if_revision)
    if call.user is not None:  # Of two users who create it at once, the first owns it.
        call.role = require_role(call.user.role_in(view), "owner", context_id)
    if is_created:
        call.report_created(context_id)
    return shown_context(call, await _withheld(call, view, body))


async def _check_gaps(call: Call, context_id: str, gaps: Branch) -> None:
    """An erasure skips a gap, so only tombstones may become one."""
    count = 0
    async for chunk in call.service.reads.export(context_id, True, True):
        for stored in map(msgspec.json.decode, chunk.splitlines()):
            count += stored["seq"] in gaps and stored.get("erased", False)
    if count != count_in(gaps.ranges):
        raise Unprocessable("gaps may only have the seqs of tombstones.", field="gaps")


async def _for_user(call: Call, user: User, context_id: str, operation: PutContext) -> PutContext:
    """Let a user create a missing context, or change their own. Only a request that names the
    incarnation restores a deleted one."""
    try:
        view = await call.service.reads.get_context(context_id)
    except ContextNotFound:
        if user.key.is_bound or not user.id:
            raise no_such_chat(context_id) from None
        metadata = with_owner(operation.default_metadata or {}, user.id)
        return msgspec.structs.replace(operation, default_metadata=metadata)
    is_known = view.status == "active" or user.key.is_bound
    require_role(user.role_in(view) if is_known else None, "owner", context_id)
    return operation


@routes.add("GET", CONTEXT, READ, PATH, errors=(404,), checks_user=True)
async def get_context(call: Call, context_id: str, query: ContextQuery) -> ContextView:
    """Show a context."""
    view = await call.service.reads.get_context(context_id, query.local)
    check_min_version(query.min_version, view.version)
    if call.user is not None:
        role = require_role(call.user.role_in(view), "visitor", context_id)
        call.role = call.role or role
    call.check_key(view)
    call.report_incarnation(view.key.incarnation)
    return shown_context(call, view)


@routes.add("DELETE", CONTEXT, WRITE, PATH, errors=(404,))
async def delete_context(call: Call, context_id: str, query: DeleteQuery) -> None:
    """Delete or purge a context.

    By default this is a soft delete: the context can still be read, but rejects writes. With
    `purge=true`, its history and window are permanently erased. If the bucket of files may keep
    erased files, the header `X-Erasure-Advice` says so. With `purge_after`, that happens later,
    unless the context is restored.

    The owner's public forks become private, unless `keep_forks` is set. No fork is deleted.
    """
    writes, prefix = call.service.writes, await closed_prefix(call, query.keep_forks)
    match query.purge, prefix:
        case _ if query.purge_after is not None:
            purge_after_ms = _purge_after_ms(query.purge_after, query.purge)
            await call.service.feature_level.require(LIFE_LEVEL, "Deletions with purge_after")
            await writes.delete_until_purge(context_id, purge_after_ms, prefix)
        case False, None:
            await writes.delete_context(context_id)
        case False, str():
            await writes.delete_and_close(context_id, prefix)
        case True, _:
            await _purge(call, context_id, prefix)
    if query.purge and (advice := call.service.erasure_advice):
        call.headers["X-Erasure-Advice"] = advice


async def _purge(call: Call, context_id: str, prefix: str | None) -> None:
    writes, actor = call.service.writes, call.actor()
    try:
        if prefix is None:
            await writes.purge_context(context_id, actor)
        else:
            await writes.purge_and_close(context_id, actor, prefix)
    except ContextNotFound:
        # A restore may have left the chat out. Nothing shows then that it is a certain user's.
        if call.user is None:
            await call.service.old_rows.erase_chat(context_id, actor)
        raise


def _purge_after_ms(given: str, purges_now: bool) -> int:
    if purges_now:
        raise InvalidRequest("Give either purge or purge_after, not both.", field="purge_after")
    if (duration_ms := retention_ms(stored_retention(given))) is None:
        text = f"purge_after is {AGE_UNITS}, and at most 100 years."
        raise InvalidRequest(text, field="purge_after")
    return duration_ms


async def closed_prefix(call: Call, keeps_forks: bool) -> str | None:
    """Return the prefix under which a deletion closes forks, or None if it closes none. Until the
    upgrade is finalized, no deletion does."""
    closes = not keeps_forks and await call.service.feature_level.has(ANCESTRY_LEVEL)
    return call.identity.prefix if closes else None


@routes.add("PATCH", CONTEXT + "/metadata", WRITE, PATH, body_types=(JSON, MERGE_PATCH))
async def patch_metadata(
    call: Call, context_id: str, body: PatchBody, key: str | None
) -> ContextView:
    """Change metadata by a JSON merge patch (RFC 7396).

    As `application/json` the body is `{"metadata": patch}`; as `application/merge-patch+json` it is
    the patch itself."""
    view = await call.service.writes.patch_metadata(context_id, checked_patch(call, body, key))
    return shown_context(call, view)


@routes.add("PUT", CONTEXT + "/members", WRITE, PATH, role="member", makes_room=True)
async def change_chat_members(call: Call, context_id: str, body: ChatMembersBody) -> ContextView:
    """Let other users read the context and ask in it, or take that right away.

    A context that has had members shares nothing with profiles and other contexts. The messages of
    a removed member stay, and their running answer and waiting questions are stopped. A member may
    only remove themselves."""
    add, remove = [*map(str, body.add)], [*map(str, body.remove)]
    if call.user is not None and (add or {*remove} != {call.user.id}):
        require_role(call.role, "owner", context_id)
    if add and (seqs := await call.service.erasures.quoting_others(context_id)):
        raise Unprocessable(
            "A history tool has brought text of the owner's other chats into this one. Erase the"
            " messages in details.seqs first, or share a new chat.",
            seqs=seqs,
        )
    return shown_context(call, await call.service.memberships.change(context_id, add, remove))


@routes.add("GET", "/v1/contexts", READ, HANDLER, errors=())
async def list_contexts(call: Call, query: ListQuery, filters: dict[str, str]) -> ContextsResponse:
    """List contexts.

    Filter by a top-level metadata field with `metadata.KEY=VALUE`, such as `metadata.user=42`. With
    `order=-last_message_at`, a context without messages is sorted by its creation time.
    """
    call.check_page_limit(query.limit)
    prefix = auth.listed_prefix(call.identity, query.prefix)
    if prefix is None:
        return ContextsResponse([], None)
    states = tuple(query.turn.split(",")) if query.turn is not None else ()
    if not {*states} <= {*get_args(TurnState)}:
        known = ", ".join(get_args(TurnState))
        raise InvalidRequest(f"turn takes one or more of {known}, with commas.", field="turn")
    if query.attention in PROBLEMS:
        await call.service.feature_level.require(RATINGS_LEVEL, "Lists of bad answers")
    elif query.order == "-marked_at":
        text = "order=-marked_at needs attention=failed_answer or attention=rated_down."
        raise InvalidRequest(text, field="order")
    given: dict[str, Any] = msgspec.structs.asdict(query) | {"prefix": prefix, "turn": states}
    operation = ListContexts(**given, metadata=filters)
    views, next_cursor = await call.service.lists.list_contexts(operation)
    return ContextsResponse([shown_context(call, view) for view in views], next_cursor)


@routes.add("POST", "/v1/contexts", WRITE, HANDLER, statuses=(201,), is_body_optional=True)
async def create_context(call: Call, body: ContextBody, key: str | None) -> ContextView:
    """Create a context with a generated id."""
    # Generated ids sort by time. With an idempotency key, the id is derived from that key and the
    # caller, so a retry gets the same context.
    identity, operation = call.identity, await _put(call, body, key)
    if operation.gaps:
        raise InvalidRequest("A new context has no gaps; leave them out.", field="gaps")
    context_id = call.service.writes.new_id(identity.prefix, identity.key_id, key)
    view = (await call.service.writes.put_context(context_id, operation)).view
    call.report_created(view.id)
    return shown_context(call, await _withheld(call, view, body))


@routes.add("POST", CONTEXT + "/fork", WRITE, PATH, statuses=(201,), is_body_optional=True)
async def fork_context(call: Call, context_id: str, body: ForkBody, key: str | None) -> ContextView:
    """Copy a conversation, up to a given message, into a new context.

    The copy, called a fork, gets the original's settings and the window that the original had at
    that message. The fork's metadata shows its origin in `forked_from` and `forked_at_seq`, and its
    `ancestry` records it.
    """
    limits, identity = call.limits, call.identity
    if body.metadata is not None:
        check_metadata(body.metadata, "metadata", limits.metadata_bytes_max)
    given = None if body.id is None else valid_id(body.id, limits.id_bytes_max)
    prefix = identity.prefix
    if body.prefix is not None:
        if given is not None:
            raise InvalidRequest("Give either id or prefix, not both.", field="prefix")
        prefix = valid_id(body.prefix, max(0, limits.id_bytes_max - GENERATED_ID_BYTES), "prefix")
    # An erasure of `user-42:` must find the forks of `user-42:chat` too.
    own = context_id[: context_id.rfind(":") + 1]
    if own.startswith(prefix) and len(own.encode()) + GENERATED_ID_BYTES <= limits.id_bytes_max:
        prefix = own
    auth.check_context(identity, given or prefix)
    fork_id = given or call.service.writes.new_id(prefix, f"{identity.key_id} {context_id}", key)
    operation, on_progress = Fork(body.seq, body.metadata, key), call.environment.renew_deadline
    view = await call.service.forks.fork_context(context_id, operation, fork_id, on_progress)
    # A fork adds far more data than its request has, so the storage must be measured again.
    call.environment.storage_limits.expire(identity.prefix)
    call.report_created(fork_id)
    return shown_context(call, view)


@routes.add("PUT", CONTEXT + "/branch", WRITE, PATH)
async def switch_branch(
    call: Call, context_id: str, body: BranchBody, key: str | None
) -> ContextView:
    """Make another branch of the history the active one.

    Editing a message or regenerating an answer creates an alternative version of a chat, called a
    branch. Reads, streams and appends use the active branch. Switching to a branch also restores
    the window that it had when it was last active.
    """
    options = body.if_version, body.if_seq, key
    match body.head, body.before, body.through:
        case int() | str() as name, None, None:
            last = await last_shown(call.service.reads, context_id, name)
            operation = ChooseBranch("head", last, *options)
        case None, int() | str() as name, None:
            operation = ChooseBranch("before", name, *options)
        case None, None, int() | str() as name:
            operation = ChooseBranch("through", name, *options)
        case _:
            raise InvalidRequest("Give exactly one of head, before and through.", field="head")
    return shown_context(call, await call.service.writes.switch_branch(context_id, operation))


async def _withheld(call: Call, view: ContextView, body: ContextBody) -> ContextView:
    """Apply the request's `withheld_seq`, if set, and return the updated description of the
    context.

    Messages up to that seq stay private to this chat: recall does not copy them into other chats.
    """
    if not body.withheld_seq:
        return view
    await call.service.withholdings.withhold_turns({view.id: body.withheld_seq})
    return await call.service.reads.get_context(view.id)


async def _put(call: Call, body: ContextBody, key: str | None) -> PutContext:
    if body.metadata is not None:
        check_metadata(body.metadata, "metadata", call.limits.metadata_bytes_max)
    if body.needs_approval is None and body.may_need_approval:
        raise InvalidRequest("Give needs_approval too, or an empty list.", field="needs_approval")
    ancestry, gaps = body.ancestry, tuple(merged(body.gaps or ()))
    if any(first > last for first, last in body.gaps or ()):
        raise InvalidRequest("Each of gaps is [from_seq, to_seq], in this order.", field="gaps")
    if ancestry or gaps:
        if call.user is not None:
            raise InvalidRequest("Only an import sets ancestry and gaps.", field="user")
        # Until the upgrade is finalized, an imported fork is known by its metadata, like any other.
        if not await call.service.feature_level.has(ANCESTRY_LEVEL):
            ancestry, gaps = None, ()
    return msgspec.structs.replace(
        _settings(call, body),
        ancestry=ancestry or UNSET,
        gaps=gaps or UNSET,
        token_budget=budget_choice(body.token_budget, body.follow_policy),
        metadata=body.metadata,
        recount=body.recount is True,
        needs_approval=body.needs_approval,
        may_need_approval=body.may_need_approval,
        key=key,
    )


def budget_choice(token_budget: int | None, follow_policy: bool | None) -> int | None:
    """Combine two fields of a request into `PutContext.token_budget`. Raises `InvalidRequest`."""
    if follow_policy and token_budget is not None:
        raise InvalidRequest("Give follow_policy or token_budget, not both.", field="follow_policy")
    return FOLLOW_POLICY if follow_policy else token_budget


def call_settings(call: Call, body: CallBody) -> CallSettings | None:
    """Parse the context settings, such as the model or token budget, that a client may include when
    it appends messages or reads the window. Returns None if there are none, and raises an
    `ApiError` if they are invalid."""
    if body.settings is None and body.settings_hash is None:
        return None
    given = None if body.settings is None else _settings(call, body.settings)
    return CallSettings(given, body.settings_hash or "", is_member=call.role == "member")


def _settings(call: Call, body: SettingsBody) -> PutContext:
    limits, instructions = call.limits, body.instructions
    if body.default_metadata is not None:
        check_metadata(body.default_metadata, "default_metadata", limits.metadata_bytes_max)
    check_ratios(body.trigger_ratio, body.target_ratio)
    return PutContext(
        token_budget=body.token_budget,
        trigger_ratio=body.trigger_ratio,
        target_ratio=body.target_ratio,
        policy=None if body.policy is None else policy_choice(body.policy, call.identity),
        tokenizer=body.tokenizer,
        model=body.model,
        model_family=body.model_family,
        default_metadata=body.default_metadata,
        instructions=None if instructions is UNSET else instructions_json(instructions, limits),
        tools=None if body.tools is UNSET else tools_json(body.tools, limits),
        retention=None if body.retention is UNSET else valid_retention(body.retention),
    )


def valid_retention(given: str | None) -> str:
    """Validate a retention period such as `30d`, and return its stored form. None becomes an empty
    string. Raises `InvalidRequest`."""
    if given is not None and (
        len(given) > DURATION_CHARS_MAX or not re.fullmatch(RETENTION_PATTERN, given)
    ):
        raise InvalidRequest(
            f'retention is "forever" or {AGE_UNITS}. null removes it.',
            field="retention",
        )
    return stored_retention(given or "")


def check_ratios(trigger_ratio: float | None, target_ratio: float | None) -> None:
    """Raise `InvalidRequest` unless `target_ratio` is below `trigger_ratio`.

    Both say how full a window is. Once it grows past `trigger_ratio`, it is shortened to
    `target_ratio`.
    """
    # If the request omits `trigger_ratio`, the stored value is unknown here, so compare with the
    # highest possible one.
    if target_ratio is not None and target_ratio >= (
        trigger_ratio if trigger_ratio is not None else 1.0
    ):
        raise InvalidRequest("target_ratio must be below trigger_ratio.", field="target_ratio")


def policy_choice(body: PolicyBody, identity: Identity) -> PolicyChoice:
    """Parse the `policy` field of a request, which either defines a policy inline (`strategy`) or
    names a saved one (`ref`).

    Raises `InvalidRequest` if it does both or neither, and `Forbidden` if the saved policy belongs
    to another tenant.
    """
    strategy = body.strategy
    if strategy is None and body.ref is None and body.recall is not None:
        strategy = DEFAULT_NAME
    if (strategy is None) == (body.ref is None):
        raise InvalidRequest("policy needs either a strategy or a ref.", field="policy")
    if body.ref is not None:
        if body.config is not None or body.recall is not None:
            field = "policy.recall" if body.config is None else "policy.config"
            raise InvalidRequest(
                f"{field} is only allowed with strategy; the policy that ref names has its own.",
                field=field,
            )
        auth.check_policy(identity, body.ref)
        return PolicyChoice(ref=body.ref)
    return PolicyChoice(strategy, body.config or {}, recall=recall_settings(body.recall))


def recall_settings(given: Recall | None) -> Recall | None:
    """Return a request's recall settings with `when` defaulting to "auto", which recalls old
    messages only if they seem useful. Returns None if no settings were given."""
    return given and msgspec.structs.replace(given, when=given.when or "auto")


def check_min_version(min_version: int | None, version: int) -> None:
    """Raise `Unavailable` if the context's `version` is older than the `min_version` that the
    client asked for."""
    # A linearizable read has nothing to wait for: a version that it does not return was never
    # acknowledged.
    if min_version is not None and version < min_version:
        raise Unavailable(
            f"The context is at version {version}, not yet at {min_version}; retry shortly.",
            version=version,
        )


def checked_patch(call: Call, body: PatchBody, key: str | None) -> PatchMetadata:
    """Build a `PatchMetadata` operation from an HTTP request's body and idempotency `key`. Raises
    `TooLarge` if the patch is too big."""
    # The state machine checks the size of the result. No useful patch exceeds twice the limit.
    check_metadata(body.metadata, "metadata", 2 * call.limits.metadata_bytes_max)
    return PatchMetadata(body.metadata, key)


def shown_context(call: Call, view: ContextView) -> ContextView:
    """Remove the metadata, message preview, instructions and tools from a context's description if
    the API key lacks read permission. Write requests return this description, so a write-only key
    could otherwise read those fields."""
    if call.role == "visitor":
        view = context_for_visitor(view)
    if call.user is not None and call.role is not None:
        view = msgspec.structs.replace(view, role=call.role)
    if call.may_read:
        return view
    view = msgspec.structs.replace(view, members=UNSET, ancestry=UNSET, preview_seq=UNSET)
    view = msgspec.structs.replace(view, preview=None, title=None, suggested_title_seq=UNSET)
    return msgspec.structs.replace(view, metadata={}, instructions=UNSET, tools=UNSET)


def instructions_json(value: Any, limits: HttpLimits) -> bytes:
    """Validate a system prompt and encode it as JSON. None becomes empty bytes. Raises
    `InvalidRequest` or `TooLarge`."""
    return _checked_preamble(value, "instructions", check_instructions, limits)


def tools_json(value: Any, limits: HttpLimits) -> bytes:
    """Validate tool definitions and encode them as JSON. None becomes empty bytes. Raises
    `InvalidRequest` or `TooLarge`."""
    return _checked_preamble(unwrapped(value), "tools", check_tools, limits)


def _checked_preamble(
    value: Any, field: str, check: Callable[[Any], None], limits: HttpLimits
) -> bytes:
    if value is None:
        return b""
    data = encode_json(value)
    if len(data) > limits.preamble_bytes_max:
        raise TooLarge(
            f"{field} has {len(data)} bytes; at most {limits.preamble_bytes_max} are allowed."
            " Shorten it, or raise the setting preamble_bytes_max.",
            field=field,
            bytes=len(data),
        )
    try:
        check(value)
    except FormatError as error:
        raise InvalidRequest(str(error), field=field) from None
    return data
