"""Stores the sessions of Google's Agent Development Kit (ADK) in Context Store.

service = ContextStoreSessionService(AsyncStore(), budget=100_000)
app = App(name="shop", root_agent=agent, plugins=[ContextStorePlugin(service)])
runner = Runner(app=app, session_service=service)
"""

import uuid
import weakref
from collections import defaultdict
from collections.abc import Mapping
from hashlib import blake2b
from types import EllipsisType
from typing import Any, NamedTuple

from google.adk.agents.context_cache_config import ContextCacheConfig
from google.adk.errors._stale_session_error import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events.event import Event
from google.adk.flows.llm_flows.contents import request_processor
from google.adk.models.llm_request import LlmRequest
from google.adk.plugins.base_plugin import BasePlugin
from google.adk.sessions.base_session_service import (
    BaseSessionService,
    GetSessionConfig,
    ListSessionsResponse,
)
from google.adk.sessions.session import Session
from google.adk.sessions.state import State

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.errors import Conflict, NotFound
from contextstore.core.keywords import checked_keywords
from contextstore.core.messages import (
    encode,
    is_compressed,
    is_list,
    is_recalled,
    with_usage,
)
from contextstore.core.responses import ContextInfo, Window
from contextstore.frameworks.blanks import ERASED_TEXT, blank_seqs
from contextstore.frameworks.foreign import has_label
from contextstore.frameworks.google_adk_labels import Labels
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.frameworks.model_calls import (
    AsyncCalledContext,
    check_outside_answer,
    needs_claude_breakpoints,
    stale_seqs,
)
from contextstore.frameworks.text_files import has_file_in_text, without_files_in_text
from contextstore.policies import Policy

FORMAT = "gemini"
EVENT = "adk_event"
"""Each ADK event is stored as a message. This field of the message holds the event's attributes
other than its content, such as the author and the timestamp."""
SNAPSHOT = "adk_state"
"""The message field that holds a snapshot of a Google ADK session's `state` dictionary, taken just
before the message. With it, a session can load without replaying every earlier change."""
RECALLED = "recalled"
"""The `invocation_id` of the Google ADK events that carry text added by the store, such as a
summary or recalled messages. Such events are never stored."""
ERASED = "erased-"
"""The id prefix of the placeholder that stands in for an erased ADK event. Such placeholders exist
only in memory."""
FOREIGN = "seq-"
"""The id prefix for ADK events that are built from messages written by other SDKs. For example, the
message with seq 7 becomes the event `seq-7`."""
# The states in `Window.explanation` of messages that are in the window, at least in part.
_SEEN = ("here", "shortened", "cleared", "partial")
SNAPSHOT_EVENTS = 250
"""How many events pass between snapshots of an ADK session's key-value state. Snapshots let a
session be loaded without replaying every state change."""
SNAPSHOT_BYTES_MAX = 256 * 1024
"""The maximum size of a snapshot of an ADK session's key-value state. Snapshots are stored inside
messages, so larger ones are skipped to stay within the server's message size limit."""
PAGE = 500
CACHE_LIFETIME_S = 300
"""The time to live to request for Claude's prompt cache. Five minutes is the cheapest option."""
_SHARED = (State.APP_PREFIX, State.USER_PREFIX)


class ContextStoreSessionService(BaseSessionService):
    """A session service for Google's Agent Development Kit (ADK). It stores each session as a
    context, and each event as a message.

    If you set a `budget` or a `policy`, a loaded session contains only the events in its window.
    Add `ContextStorePlugin` to the app as well, so that the agent's instructions and tools count
    against the budget.

    ADK's per-user state and app-wide state are stored as the metadata of separate contexts, so each
    is limited to 16 KiB.

    The contexts for sessions and per-user state get the settings below, plus the metadata fields
    `adk_app` and `adk_user`. The context for app-wide state gets neither.

    Args:
        store: The client.
        budget: Maximum size of a session's window in tokens.
        policy: The policy for the windows, as in `Store.context`.
        metadata: Metadata for each context, such as `{"user": "42"}`, by which
            `Store.erase` can find it. This can also be a function of the user id.
        retention: How long a context is kept after its last write, such as `30d`.
    """

    @checked_keywords
    def __init__(
        self,
        store: AsyncStore,
        *,
        budget: int | None = None,
        policy: str | Policy | None = None,
        metadata: Metadata[str] = None,
        retention: str | EllipsisType | None = ...,
    ) -> None:
        self._store = store
        self._budget = budget
        self._has_window = budget is not None or policy is not None
        self._settings: dict[str, Any] = {"policy": policy, "retention": retention}
        self._metadata = metadata
        self._contexts: dict[int, AsyncCalledContext] = {}
        """The context handle for each ADK `Session` object in use. The key is `id(session)`,
        because sessions are not hashable."""

    async def create_session(
        self,
        *,
        app_name: str,
        user_id: str,
        state: dict[str, Any] | None = None,
        session_id: str | None = None,
    ) -> Session:
        session = Session(
            app_name=app_name, user_id=user_id, id=(session_id or "").strip() or uuid.uuid4().hex
        )
        first = Event(author="user", actions={"state_delta": state or {}})
        first = self._trim_temp_delta_state(first)
        try:
            # The first message makes the session, so only one of two creators succeeds.
            await self._chat(session).append(_to_message(first), if_seq=0, format=FORMAT)
        except Conflict as error:
            raise AlreadyExistsError(f"Session {session.id} already exists.") from error
        await self._share_state(session, first)
        created = await self.get_session(app_name=app_name, user_id=user_id, session_id=session.id)
        assert created is not None
        return created

    async def get_session(
        self,
        *,
        app_name: str,
        user_id: str,
        session_id: str,
        config: GetSessionConfig | None = None,
    ) -> Session | None:
        session = Session(app_name=app_name, user_id=user_id, id=session_id.strip())
        chat = await self._latest(session)
        try:
            window = await chat.window("parts", explain=True) if self._has_window else None
        except NotFound:
            return None
        left = [] if window is None else _left_in(window)
        events, state, erased, last_seq = await _read(chat, left)
        if not last_seq:
            return None
        session.state = state
        session.last_update_time = events[max(events)][-1].timestamp if events else 0.0
        session._storage_update_marker = str(last_seq)
        for shared in self._shared(app_name, user_id):
            session.state.update(await _read_state(shared))
        # Seq 1 is the event that `create_session` wrote. It holds only the initial state.
        gone = {1, *erased}
        kept = {seq: each for seq, each in events.items() if not (seq in gone or _is_in(left, seq))}
        shown = _with_erased(kept, erased)
        if config is not None and config.after_timestamp is not None:
            shown = [event for event in shown if event.timestamp >= config.after_timestamp]
        if config is not None and config.num_recent_events is not None:
            shown = shown[max(0, len(shown) - config.num_recent_events) :]
        if window is not None:
            shown = await _as_sent(_shortened(shown, window), chat, window)
        session.events = shown
        return session

    async def list_sessions(
        self, *, app_name: str, user_id: str | None = None
    ) -> ListSessionsResponse:
        owner = {"adk_app": app_name} | ({} if user_id is None else {"adk_user": user_id})
        found = [
            _to_session(info)
            async for info in self._store.list("adk-session:", metadata=owner, newest_first=True)
        ]
        return ListSessionsResponse(sessions=found[::-1])

    async def delete_session(self, *, app_name: str, user_id: str, session_id: str) -> None:
        session = Session(app_name=app_name, user_id=user_id, id=session_id.strip())
        await self._chat(session).delete(purge=True)

    async def get_user_state(self, *, app_name: str, user_id: str) -> dict[str, Any]:
        state = await _read_state(self._shared(app_name, user_id)[1])
        return {name.removeprefix(State.USER_PREFIX): value for name, value in state.items()}

    async def append_event(self, session: Session, event: Event) -> Event:
        """Append an event, unless its id is already stored. Raises `StaleSessionError` if the store
        has newer events than this `Session` object."""
        return (await self.append_events(session, [event]))[0]

    async def append_events(self, session: Session, events: list[Event]) -> list[Event]:
        """Append events to the session in one atomic write. Old events that no longer fit the
        window are then removed from `session.events`, so that a long agent run stays within the
        token budget."""
        new = [event for event in events if not event.partial]
        if not new:
            return events
        for event in new:
            self._apply_temp_state(session, event)
            self._trim_temp_delta_state(event)
        chat, known = await self._latest(session), session._storage_update_marker
        if_seq = None if known is None else int(known)
        last_seq = (await chat.page(limit=1)).last_seq if if_seq is None else if_seq
        if not last_seq:
            raise SessionNotFoundError(f"Session {session.id} does not exist.")
        messages = [_to_message(event) for event in new]
        # A periodic snapshot spares readers from replaying every change of the state.
        if (
            if_seq is not None
            and (if_seq + len(new)) // SNAPSHOT_EVENTS > if_seq // SNAPSHOT_EVENTS
        ):
            state = (await _read(chat, [(1, if_seq)])).state
            if len(encode(state)) <= SNAPSHOT_BYTES_MAX:
                messages[0][SNAPSHOT] = state
        try:
            appended = await chat.append(messages, if_seq=if_seq, format=FORMAT)
        except Conflict as error:
            raise StaleSessionError(
                "The session has newer events. Get it again, and repeat the call."
            ) from error
        for event in new:
            await self._share_state(session, event)
            self._commit_event_to_session(session, event)
        session._storage_update_marker = str(appended.seq)
        session.last_update_time = new[-1].timestamp
        if self._has_window and any(event.content or _speech(event) for event in new):
            await self._trim(session, chat)
        return events

    async def _trim(self, session: Session, chat: AsyncContext) -> None:
        window = await chat.window("parts", explain=True)
        stored = [each for each in session.events if each.invocation_id != RECALLED]
        session.events[:] = _shortened(stored, window)
        if not _left_in(window):
            session.events[:] = await _as_sent(session.events, chat, window)
            return
        shown = {id for message in window.messages for id in _event_ids(message)}
        shown |= {each.id for each in session.events if each.invocation_id in shown}  # foreign ones
        shown |= {f"{ERASED}{id}" for id in shown}
        # Events without content are in no window. They stay if no later event has left.
        events = enumerate(session.events)
        cut = max(
            (at for at, each in events if _is_said(each) and each.id not in shown), default=-1
        )
        kept = [event for at, event in enumerate(session.events) if at > cut or event.id in shown]
        session.events[:] = await _as_sent(kept, chat, window)

    def _context(self, session: Session) -> AsyncCalledContext:
        # A session has a context of its own, which would be a second copy of the chat with its id.
        check_outside_answer(self._store.context(session.id))
        if (key := id(session)) not in self._contexts:
            self._contexts[key] = AsyncCalledContext(
                self._store,
                _id("session", session.app_name, session.user_id, session.id),
                budget=self._budget,
                metadata={**self._user_metadata(session), "adk_session": session.id},
                **self._settings,
            )
            weakref.finalize(session, self._contexts.pop, key)
        return self._contexts[key]

    def _chat(self, session: Session) -> AsyncContext:
        return self._context(session).plain

    async def _latest(self, session: Session) -> AsyncContext:
        """Return the `AsyncContext` that stores an ADK session. It is configured with the model,
        system prompt and tools of the session's latest model call."""
        return await self._context(session).latest() if self._has_window else self._chat(session)

    def _user_metadata(self, session: Session) -> dict[str, Any]:
        names = {"adk_app": session.app_name, "adk_user": session.user_id}
        return metadata_for(self._metadata, session.user_id) | names

    def _shared(self, app_name: str, user_id: str) -> tuple[AsyncContext, AsyncContext]:
        """Return the two contexts that store the ADK state shared between sessions: first the
        app-wide state, then this user's."""
        app, user = _id("app", app_name), _id("user", app_name, user_id)
        return self._store.context(app), self._store.context(user)

    async def _share_state(self, session: Session, event: Event) -> None:
        app, user = self._shared(session.app_name, session.user_id)
        if changes := _state_changes(event, State.APP_PREFIX):
            await self._merge_state(app, changes, {})
        if changes := _state_changes(event, State.USER_PREFIX):
            await self._merge_state(user, self._user_metadata(session) | changes, self._settings)

    @staticmethod
    async def _merge_state(
        context: AsyncContext, changes: dict[str, Any], settings: Mapping[str, Any]
    ) -> None:
        try:
            await context.update(metadata=changes, **settings)
        except NotFound:  # This is its first state, and metadata alone creates no context.
            await context.update(**settings)
            await context.update(metadata=changes)


class ContextStorePlugin(BasePlugin):
    """An ADK plugin that refits the session's window before each model call, taking the call's
    model, instructions and tools into account.

    For Claude, it also turns on prompt caching, unless the app has a `context_cache_config`. And it
    removes thinking blocks that Claude would reject because earlier messages have been dropped.

    Args:
        service: The runner's session service.

    Raises:
        ValueError: The service has neither a `budget` nor a `policy`, and thus no window.
    """

    @checked_keywords
    def __init__(self, service: ContextStoreSessionService) -> None:
        if not service._has_window:
            raise ValueError("Give the ContextStoreSessionService a budget or a policy.")
        super().__init__(name="context_store")
        self._service = service

    async def before_model_callback(
        self, *, callback_context: Any, llm_request: LlmRequest
    ) -> None:
        invocation = callback_context.get_invocation_context()
        if invocation.session_service is not self._service:
            return  # An `AgentTool` runs its agent with the same plugins, in a session in memory.
        context = self._service._context(invocation.session)
        earlier, chat = await context.latest(), context.for_call(*_model_call(llm_request))
        before = None if chat is earlier else await earlier.window("parts")
        window = await chat.window("parts", explain=True)
        if before is not None and _shown(before) != _shown(window):
            await self._reload(invocation, llm_request)
        if stale_seqs(window):
            _drop_stale_thinking(llm_request, invocation.session, window)
        if needs_claude_breakpoints(window) and llm_request.cache_config is None:
            llm_request.cache_config = ContextCacheConfig(ttl_seconds=CACHE_LIFETIME_S)

    async def _reload(self, invocation: Any, request: LlmRequest) -> None:
        """Reload the session, and rebuild the messages in `request`. This is needed when the window
        has changed since ADK prepared the model request."""
        session, from_events = invocation.session, LlmRequest()
        await _add_events(invocation, from_events)
        current = await self._service.get_session(
            app_name=session.app_name,
            user_id=session.user_id,
            session_id=session.id,
            config=invocation.run_config and invocation.run_config.get_session_config,
        )
        if current is None:
            raise SessionNotFoundError(f"Session {session.id} does not exist.")
        session.events[:] = current.events
        # With a `static_instruction`, ADK sends the agent's instruction as a user's content.
        request.contents = [
            each
            for each in request.contents
            if each.role == "user" and each not in from_events.contents
        ]
        await _add_events(invocation, request)


def _model_call(request: LlmRequest) -> tuple[str | None, str, list[Any]]:
    """Return the model, the instructions and the tools of a request."""
    instructions = request.config.system_instruction or ""
    tools = [each.model_dump(mode="json", exclude_none=True) for each in request.config.tools or ()]
    if not isinstance(instructions, str):  # ADK writes a string, but a plugin may set a `Content`.
        instructions = "\n".join(part.text or "" for part in instructions.parts)
    return request.model, instructions, tools


def _shown(window: Window) -> list[Any]:
    """Return only the content of each message in a window, for checking whether two windows show
    the model the same thing."""
    return [each["parts"] for each in window.messages]


async def _add_events(invocation: Any, request: LlmRequest) -> None:
    """Add the session's events to a model request as chat messages, using ADK's own conversion."""
    async for _ in request_processor.run_async(invocation, request):
        pass


def _drop_stale_thinking(request: LlmRequest, session: Session, window: Window) -> None:
    seqs = stale_seqs(window)
    ids = {each.get("id") for each in window.messages if each["seq"] in seqs}
    # A request's contents have no ids, so their thinking is recognized by its signature.
    signatures = {
        part.thought_signature
        for event in session.events
        if event.id in ids and event.content
        for part in event.content.parts or ()
    }
    for content in request.contents:
        content.parts = [
            part
            for part in content.parts or ()
            if not (part.thought and part.thought_signature in signatures)
        ]
    request.contents[:] = [each for each in request.contents if each.parts]


def _state_changes(event: Event, prefix: str) -> dict[str, Any]:
    """Return an ADK event's state changes as a patch for a context's metadata. Only keys that start
    with `prefix`, such as `user:`, are included."""
    changes = event.actions.state_delta.items()
    # Each value is wrapped in a list, because a merge patch would merge objects and drop None.
    return {name: [value] for name, value in changes if name.startswith(prefix)}


def _id(kind: str, *names: str) -> str:
    """Build the context id `adk-KIND:HASH` for an ADK app, user or session. `names` identify it,
    and are hashed because they may contain characters that ids do not allow."""
    digest = blake2b(digest_size=16)
    for name in names:
        # The length keeps ("ab", "c") distinct from ("a", "bc").
        digest.update(f"{len(name)}:{name}".encode())
    return f"adk-{kind}:{digest.hexdigest()}"


def _left_in(window: Window) -> list[tuple[int, int]]:
    """Return the `(first, last)` seq ranges of the events to omit when loading an ADK session,
    because they are no longer in the window."""
    # Recent events without content stay, because ADK needs them, for example to rewind a session.
    blanks = set(blank_seqs(window))
    return [
        (each["from_seq"], each["to_seq"])
        for each in window.explanation
        if each["state"] not in _SEEN and each["from_seq"] not in blanks
    ]


def _with_erased(events: dict[int, list[Event]], erased: list[int]) -> list[Event]:
    """Flatten a session's events into one list, adding an "[erased]" user message wherever the
    model is the next to speak after an erased message.

    The placeholder is needed because Gemini rejects a tool call with no user message before it.
    `events` is keyed by seq, and `erased` is a list of seqs.
    """
    found, is_missing = [], False
    for seq in sorted([*events, *erased]):
        if seq not in events:
            is_missing = True
            continue
        event = events[seq][0]
        if is_missing and _is_said(event) and not event.get_function_responses():
            is_missing = False
            if event.author != "user":
                content = {"role": "user", "parts": [{"text": ERASED_TEXT}]}
                named = {"id": f"{ERASED}{event.id}", "invocation_id": event.invocation_id}
                note = Event(**named, author="user", content=content, timestamp=event.timestamp)
                found.append(note)
        found += events[seq]
    return found


def _shortened(events: list[Event], window: Window) -> list[Event]:
    """Return the ADK events with the same cuts that the window has made to save tokens, such as
    shortened tool results. The original events are not modified."""
    ranges = [
        (at["from_seq"], at["to_seq"])
        for at in window.explanation
        if is_compressed(at) or at["state"] == "cleared"
    ]
    cut = {
        id: without_files_in_text(each["parts"])
        for each in window.messages
        for id in _event_ids(each)
        if each.get("shortened")
        or has_file_in_text(each)
        or (_is_in(ranges, each["seq"] or 0) and _has_plain_results(each))
    }
    return [_with_parts(event, cut[event.id]) if event.id in cut else event for event in events]


def _event_ids(message: dict[str, Any]) -> list[str]:
    """Return the ids that a stored message may have as a Google ADK event.

    A message written by ADK keeps its own id. A message written by another client gets an id based
    on its seq, such as `seq-7`.
    """
    return [id for id in (message.get("id"), message["seq"] and f"{FOREIGN}{message['seq']}") if id]


def _has_plain_results(message: dict[str, Any]) -> bool:
    """Whether a message consists only of tool results that contain no files."""
    return all(isinstance(part.get("output"), str | dict) for part in message["parts"])


async def _as_sent(events: list[Event], chat: AsyncContext, window: Window) -> list[Event]:
    """Return the events with the store's own texts, and with any labels of speakers."""
    events = _with_blocks(events, window)
    if not any(map(has_label, window.messages)):
        return events
    converted = await chat.window(FORMAT)  # A read at a version lacks the quotes of other chats.
    if converted.version != window.version:
        converted = await chat.window(FORMAT, at_version=window.version)
    labels = Labels(window, converted)
    seqs = {id: each["seq"] for each in window.messages for id in _event_ids(each)}
    return [labels.applied(event, seqs.get(event.id)) for event in events]


def _with_blocks(events: list[Event], window: Window) -> list[Event]:
    """Return `events` plus the text that the store has added to the window, such as summaries and
    recalled messages.

    The added text becomes user events, placed where it appears in the window.
    """
    blocks: dict[str, list[str]] = {}
    texts: list[str] = []
    ids = {event.id for event in events}
    for message in window.messages:
        if message.get("covers") or is_recalled(message) or is_list(message):
            texts += [part["text"] for part in message["parts"] if part["type"] == "text"]
        elif texts and (own := ids.intersection(_event_ids(message))):
            blocks[own.pop()], texts = texts, []
    found = []
    for event in events:
        if event.id in blocks:
            found.append(_block(blocks[event.id], event.id, event.timestamp))
        found.append(event)
    if texts:
        found.append(_block(texts, "end", events[-1].timestamp if events else 0.0))
    return found


def _block(texts: list[str], before: str, timestamp: float) -> Event:
    content = {"role": "user", "parts": [{"text": text} for text in texts]}
    named = {"id": f"{RECALLED}-{before}", "invocation_id": RECALLED}
    return Event(**named, author="user", content=content, timestamp=timestamp)


def _with_parts(event: Event, shown: list[dict[str, Any]]) -> Event:
    event = event.model_copy(deep=True)
    parts = (event.content.parts if event.content else None) or []
    if len(parts) != len(shown):  # a late result, which the window has apart from the others
        return event
    for part, new in zip(parts, shown, strict=True):
        if part.text is not None and part.text != new.get("text", part.text):
            part.text, part.thought_signature = new["text"], None
        elif part.function_call is not None:
            part.function_call.args = new.get("input", part.function_call.args)
        elif part.function_response is not None:
            output = new.get("output", new.get("content"))
            if part.function_response.parts and isinstance(output, list):
                output = {"output": output[0].get("text")}
            part.function_response.response = (
                output if isinstance(output, dict) else {"output": output}
            )
    return event


def _is_in(ranges: list[tuple[int, int]], seq: int) -> bool:
    return any(first <= seq <= last for first, last in ranges)


def _is_said(event: Event) -> bool:
    """Whether an event has any content other than blank text."""
    parts = event.content.parts if event.content else None
    return bool(_speech(event)) or any(at.text is None or at.text.strip() for at in parts or ())


class _Stored(NamedTuple):
    events: dict[int, list[Event]]
    """A session's stored messages converted to Google ADK events, keyed by seq, oldest first. One
    message usually gives one event, but can give several."""
    state: dict[str, Any]
    """The ADK session's own key-value state. It excludes the `app:` and `user:` keys, which are
    shared between sessions."""
    erased: list[int]
    """The seqs of the session's Google ADK events that have been erased, or hidden from the model.
    A hidden event still contributes to `state`."""
    last_seq: int
    """The highest seq in the session's context, even if that message is erased or no longer part of
    the conversation."""


async def _read(chat: AsyncContext, skipped: list[tuple[int, int]]) -> _Stored:
    """Load an ADK session's events and state from the store. `skipped` lists `(first, last)` seq
    ranges that the caller does not need, so their events may be missing from the result."""
    erased: list[int] = []
    messages: defaultdict[int, list[dict[str, Any]]] = defaultdict(list)
    snapshot_seq = last_seq = 0
    before: int | None = None
    while before != 1:
        page = await chat.page(before_seq=before, limit=PAGE, format=FORMAT)
        before, last_seq = page.previous or 1, last_seq or page.last_seq
        for seq, message in zip(page.seqs, page.messages, strict=True):
            messages[seq].append(message)
        erased += page.erased + page.hidden
        snapshot_seq = max(
            (seq for seq, each in messages.items() if SNAPSHOT in each[0]), default=0
        )
        # Nothing can be skipped until a snapshot is found, because rebuilding the state needs every
        # event after it.
        for first, last in reversed(skipped if snapshot_seq else ()):
            if first < before <= last + 1:
                before = first
    state = dict(messages[snapshot_seq][0][SNAPSHOT]) if snapshot_seq else {}
    events = _to_events(messages)
    for seq, (event, *_) in events.items():
        if seq >= snapshot_seq:
            changes = event.actions.state_delta.items()
            state.update((name, value) for name, value in changes if not name.startswith(_SHARED))
    return _Stored(events, state, erased, last_seq)


def _to_message(event: Event) -> dict[str, Any]:
    """Convert an ADK event to a message to store, in Gemini's format. An event without content,
    such as a state change, becomes an empty message that is never sent to a model."""
    body = event.model_dump(mode="json", by_alias=True, exclude_none=True)
    content = body.pop("content", None) or _speech(event)
    message = {
        "id": event.id,
        "role": content.get("role") or "model",
        "parts": content.get("parts") or [{"text": ""}],
        EVENT: {**body, "hasContent": event.content is not None},
    }
    if metadata := _metadata(event):
        message["metadata"] = metadata
    return with_usage(message, body.get("usageMetadata"), body.get("modelVersion"))


def _speech(event: Event) -> dict[str, Any]:
    """Return the transcript in an event of a voice session as content, or else nothing."""
    for role, heard in ("user", event.input_transcription), ("model", event.output_transcription):
        if heard and heard.text:
            return {"role": role, "parts": [{"text": heard.text}]}
    return {}


def _metadata(event: Event) -> dict[str, Any]:
    """Return the metadata to store with a Google ADK event: the tool calls that were rejected, and
    the ADK skills that were loaded. Compaction uses these hints to decide what to keep."""
    denied, skills = [], []
    for result in event.get_function_responses():
        response = result.response or {}
        if response == {"error": "This tool call is rejected."}:
            denied.append(result.id)
        elif response.keys() >= {"skill_name", "instructions", "frontmatter"}:
            skills.append(f"skill {response['skill_name']}")
    metadata = {"denied": denied, "in_force": ", ".join(skills)}
    return {name: value for name, value in metadata.items() if value}


def _to_events(messages: Mapping[int, list[dict[str, Any]]]) -> dict[int, list[Event]]:
    """Convert stored messages to ADK events. Both the argument and the result are keyed by seq."""
    events: dict[int, list[Event]] = {}
    agent, timestamp = "assistant", 0.0
    for seq, same in sorted(messages.items()):
        if EVENT in same[0]:
            event = _to_event(same[0])
            events[seq], timestamp = [event], event.timestamp
            agent = agent if event.author == "user" else event.author
            continue
        # ADK did not write this message, so it has no author or time. Answers and tool results are
        # attributed to the agent that spoke last, with the time of the previous event.
        events[seq] = []
        for index, message in enumerate(same):
            id = f"{FOREIGN}{seq}" + (f"-{index}" if index else "")
            role = "model" if message.get("role") == "model" else "user"
            content = {"role": role, "parts": message["parts"]}
            event = Event(id=id, invocation_id=f"{FOREIGN}{seq}", author="user", content=content)
            if role == "model" or event.get_function_responses():
                event.author = agent
            event.timestamp = timestamp
            events[seq].append(event)
    return events


def _to_event(message: dict[str, Any]) -> Event:
    body = dict(message[EVENT])
    if body.pop("hasContent"):
        body["content"] = {"role": message["role"], "parts": message["parts"]}
    event: Event = Event.model_validate(body)
    return event


def _to_session(info: ContextInfo) -> Session:
    return Session(
        app_name=info.metadata["adk_app"],
        user_id=info.metadata["adk_user"],
        id=info.metadata["adk_session"],
        last_update_time=(info.last_message_at or info.created_at).timestamp(),
    )


async def _read_state(context: AsyncContext) -> dict[str, Any]:
    """Read the ADK state that is shared by all sessions of a user or an app, which is stored in the
    metadata of `context`."""
    try:
        info = await context.info()
    except NotFound:
        return {}
    return {name: value[0] for name, value in info.metadata.items() if name.startswith(_SHARED)}
