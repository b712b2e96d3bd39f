"""Builds the requests for one context and parses their responses, without doing I/O."""

import copy
import json
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial
from hashlib import blake2b
from types import EllipsisType
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from contextstore.core.errors import (
    Conflict,
    ContextStoreError,
    Deleted,
    NotFound,
    WindowNotRead,
    no_such_chat,
)
from contextstore.core.exchange import Exchange, Request, Response, Steps, logger
from contextstore.core.lists import parse_info
from contextstore.core.messages import JsonObject, encode, extract_messages, with_bytes
from contextstore.core.responses import (
    Appended,
    ContextInfo,
    Erased,
    File,
    KeyInfo,
    Page,
    PolicyPreview,
    Window,
    parse_page,
    parse_response,
)
from contextstore.core.users import Checked, UserId, required_user_id
from contextstore.core.windows import Held, Key, WindowCache
from contextstore.policies import SIMPLE_STRATEGIES, policy_named

Instructions = str | Sequence[Mapping[str, Any]]
"""A system prompt: a text, or text blocks such as Anthropic's with `cache_control`."""
Tools = Sequence[Any] | Mapping[str, Any]
"""Definitions of tools, as dictionaries or objects of any SDK."""


MessageName = int | str
"""The seq or the id of a message."""

current_answer: ContextVar[str] = ContextVar("current_answer", default="")
"""While `respond` runs an app's `ask`: the path of that chat."""

INCARNATION = "x-context-incarnation"

INLINE_BYTES_MAX = 2048
"""The size above which the client sends a hash of a context's settings, unless the node asks for
the settings themselves. This avoids resending a long system prompt with every request. Settings
with tools are hashed at any size."""

NO_CONTEXT_TO_UPDATE = (
    "There is no such context yet, and update(metadata=…) creates none. For a new chat, call"
    " store.open_chat(id, user, access='create'), or pass metadata to store.context(…), which"
    " stores it with the first message."
)
SUMMARY_DISCARDED = (
    "A summary was discarded, because it may repeat an erased message. Pass the version of the"
    " window that you have summarized as if_version."
)


class WindowRead(NamedTuple):
    """The options for fetching a window, such as its format and model. The field names match the
    HTTP API."""

    format: str
    model: str | None
    model_family: str | None
    budget_tokens: int | None
    segments: bool = True
    cache_marks: bool = True

    def key(self, path: str) -> Key:
        """Return the client-side cache key for this window request. `path` is the context's URL
        path. Raises `TypeError` if `self.format` is not a string."""
        if not isinstance(self.format, str):
            raise TypeError(
                'The first argument is the format of the window, as in step("openai", message).'
            )
        return path, self.format, self.model, self.model_family, bool(self.budget_tokens)


def new_key() -> str:
    return uuid.uuid4().hex


def build_settings(
    *,
    model: str | None,
    model_family: str | None,
    budget: int | None,
    trigger: float | None,
    trigger_ratio: float | None,
    target_ratio: float | None,
    policy: str | Mapping[str, Any] | None,
    tokenizer: str | None = None,
    metadata: Mapping[str, Any] | None = None,
    instructions: Instructions | EllipsisType | None = ...,
    tools: Tools | EllipsisType | None = ...,
    retention: str | EllipsisType | None = ...,
) -> dict[str, Any]:
    """Convert keyword arguments to the settings of the HTTP API, leaving out those not given. For
    instructions, tools and retention, None is kept, because it removes the setting."""
    if None not in (trigger, trigger_ratio) and trigger != trigger_ratio:
        raise TypeError("trigger and trigger_ratio are the same setting. Give only one of them.")
    removable = {"instructions": instructions, "tools": tools, "retention": retention}
    return {
        name: json.loads(encode(value)) for name, value in removable.items() if value is not ...
    } | _given(
        {
            "model": model,
            "model_family": model_family,
            "token_budget": budget,
            "tokenizer": tokenizer,
            "trigger_ratio": trigger_ratio if trigger is None else trigger,
            "target_ratio": target_ratio,
            "policy": policy_named(policy) if isinstance(policy, str) else policy,
            "metadata": metadata,
        }
    )


def warn_if_shadowed(method: str, path: str) -> None:
    """Log a warning if this request stores a policy under a built-in name, such as `last_n`.
    Passing `policy="last_n"` would then select the built-in policy, not the stored one."""
    folder, _, name = path.partition("?")[0].rpartition("/")
    if method.upper() == "PUT" and folder == "/v1/policies" and name in SIMPLE_STRATEGIES:
        logger.warning(
            'policy="%s" means the built-in strategy, not the policy that you have stored. Use'
            ' policy={"ref": "%s"}, or store it under another name.',
            name,
            name,
        )


def context_path(context_id: Any, prefix: str) -> str:
    """Return the URL path of a context. Raises `ValueError` unless the id is a non-empty string, so
    that an app that passes None by mistake does not put all its users in one chat."""
    if not isinstance(context_id, str) or not context_id:
        raise ValueError(f'The id of a context is a text such as "chat-42", not {context_id!r}.')
    # Dots are escaped too, because `..` would be resolved to another path.
    return "/v1/contexts/" + quote(prefix + context_id, safe="").replace(".", "%2E")


@dataclass(slots=True)
class _Handle:
    """What a handle shares with the copies that its turns use."""

    settings: Mapping[str, Any]
    hash: str | None = None
    has_existed: bool = False
    """Whether the app has read a window or appended through this object, which proves that the chat
    existed.

    If the chat is missing later, it must have been erased, and appending the model's answer must
    not recreate it.
    """
    asked_in: str | None = None
    """The incarnation of its last question or window. What follows from those, such as an answer
    or a summary, goes to no other."""
    awaits_answer: bool = False
    """Whether it has read a window outside a turn, and appended nothing since."""
    described: str | None = None
    """The incarnation of its last `info`. A generated title goes to no other."""


class ContextCalls:
    """Implements the Python client's methods for one context, without doing any I/O. Its generators
    yield HTTP requests for the caller to send.

    `settings` holds the context's options, such as its model and budget. They are sent with every
    append and window read, so that they apply even if another client uses different ones.
    """

    def __init__(
        self,
        exchange: Exchange,
        prefix: str,
        context_id: str,
        settings: Mapping[str, Any],
        windows: WindowCache,
    ) -> None:
        self.exchange = exchange
        self.path = context_path(context_id, prefix)
        self._prefix = prefix
        self._id = context_id
        self._windows = windows
        self.checked: Checked | None = None
        """The user for whom the node checks every request. None for the app itself."""
        self.incarnation: str | None = None
        """The context that all requests are for. After its purge, anybody may take its id. None for
        a plain handle, which goes on with the next context of that id."""
        self._handle = _Handle(settings)
        self._use(settings)

    @property
    def settings(self) -> Mapping[str, Any]:
        return self._handle.settings

    @property
    def view(self) -> dict[str, str]:
        """The query parameters of all requests."""
        user = None if self.checked is None else str(self.checked.user)
        return _given({"user": user, "incarnation": self.incarnation})

    def for_turn(self) -> ContextCalls:
        """Return a copy that binds itself to the context in which its turn begins."""
        return copy.copy(self)

    def for_answer(self) -> ContextCalls:
        """Return a copy for work that belongs to the handle's last question or window."""
        calls = copy.copy(self)
        calls.incarnation = self.incarnation or self._handle.asked_in
        return calls

    def for_user(self, user: str | int) -> ContextCalls:
        """Return these calls for a user whom the next request is to check."""
        if self.checked is not None and str(self.checked.user) != str(user):
            raise no_such_chat()
        calls = self.for_turn()
        calls.checked = self.checked or Checked(user)
        return calls

    def _use(self, settings: Mapping[str, Any]) -> None:
        self._handle.settings, data = settings, encode(settings)
        is_large = settings.get("tools") or len(data) > INLINE_BYTES_MAX
        self._handle.hash = blake2b(data, digest_size=16).hexdigest() if is_large else None

    def _for_model(self, read: WindowRead) -> WindowRead:
        return read._replace(model=read.model or self.settings.get("model"))

    def append(self, messages: Iterable[Any], **options: Any) -> Steps[Appended]:
        """Append messages to the context. See `_append` for the `options`."""
        return parse_response(Appended, (yield from self._append(messages, **options)))

    def step(
        self, messages: Iterable[Any], read: WindowRead, explain: bool = False, **options: Any
    ) -> Steps[Window]:
        """Append messages, and get the window in the same response."""
        read = self._for_model(read)
        held = self._windows.get(read.key(self.path))
        asked = _given({**read._asdict(), "explain": explain or None, "base": held and held.base})
        body = yield from self._append(messages, read=asked, **options)
        patch = body.pop("window", None)
        appended = parse_response(Appended, body)
        if patch is not None:
            return self._window(read, held, patch, appended)
        # The append succeeded but returned no window, so read it separately.
        try:
            window = yield from self.window(read, explain=explain)
        except ContextStoreError as cause:
            error = WindowNotRead(
                f"The messages are appended, but the window was not read: {cause.message}",
                code=cause.code,
                status=cause.status,
                details=cause.details,
                request_id=cause.request_id,
            )
            error.appended = appended
            raise error from cause
        return Window(window.body, appended, window.incarnation)

    def _append(
        self,
        messages: Iterable[Any],
        *,
        read: Mapping[str, Any] | None = None,
        window: Window | None = None,
        format: str | None = None,
        if_version: int | None = None,
        if_seq: int | None = None,
        key: str | None = None,
        parent: MessageName | None = None,
        replaces: MessageName | None = None,
        recall: bool | None = None,
        create: bool | None = None,
    ) -> Steps[Any]:
        found = extract_messages(messages)
        body = {"message": found[0]} if len(found) == 1 else {"messages": found}
        options = {
            "window_version": None if window is None else window.version,
            "if_version": if_version,
            "if_seq": if_seq,
            "window": read,
        }
        # An answer must not bring back a context that was purged while the model wrote it.
        may_create = window is None if create is None else create
        # The messages may be a model's answer. The node can tell, so leave the decision to it.
        handle = self._handle
        is_in_doubt = may_create and not create and (handle.has_existed or "usage" in found[-1])
        # Nor may it land in a new context with the same id.
        asked_in = handle.asked_in if handle.has_existed else None
        incarnation = window.incarnation if window is not None else asked_in
        is_unbound = window is None and not create and incarnation is not None
        query = {
            "incarnation": None if create else incarnation,
            "create": "true" if may_create else None,
            "unless_answer": "true" if is_in_doubt or is_unbound else None,
            "format": format,
            "recall": None if recall is None else str(recall).lower(),
        }
        body |= _given({**options, "parent": parent, "replaces": replaces})
        send = partial(self.send, "POST", "/messages", query=query, key=key or new_key())
        response = yield from self._with_settings(send, body, is_needed=read is not None)
        handle.has_existed, handle.awaits_answer = True, read is not None
        if read is not None or handle.asked_in or found[-1].get("role") == "user":
            self._note_incarnation(response)
        return response.json()

    def _note_incarnation(self, response: Response) -> None:
        """Remember the context to which an answer has to go. A question in a new context with the
        same id moves the handle there."""
        self._handle.has_existed = True
        self._handle.asked_in = response.headers.get(INCARNATION) or self._handle.asked_in

    def post_turn(
        self,
        path: str,
        body: Mapping[str, Any],
        read: WindowRead | None = None,
        query: Mapping[str, Any] | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Steps[tuple[JsonObject, Window | None]]:
        """Begin a turn or write to one. Returns the response, and the window for `read` if this
        worker is to call the model."""
        held = None
        if read is not None:
            read = self._for_model(read)
            held = self._windows.get(read.key(self.path))
            body = {**body, "window": _given({**read._asdict(), "base": held and held.base})}
        send = partial(self.send, "POST", path, query=query, key=key, timeout_s=timeout_s)
        response = yield from self._with_settings(send, _given(body), is_needed=bool(read))
        result = response.json()
        # During an upgrade there is no header, and some nodes take this only with a user.
        of_user = result.get("incarnation") if self.checked else None
        self.incarnation = self.incarnation or of_user or response.headers.get(INCARNATION)
        self._note_incarnation(response)
        self._handle.awaits_answer = False  # The turn is bound by itself.
        if read is None or "token" not in result:
            return result, None
        if "window" not in result and "unchecked" in result:  # The chat's own would have them.
            return result, None
        if "window" not in result:  # It was too large or too slow for that response.
            return result, (yield from self.window(read))
        return result, self._window(read, held, result.pop("window"))

    def _with_settings(
        self, send: Callable[..., Steps[Response]], body: Mapping[str, Any], *, is_needed: bool
    ) -> Steps[Response]:
        """Add the client's settings, such as the model and tools, to `body`, and send it with
        `send`.

        Empty settings are sent only if `is_needed`. They tell the server to use the settings saved
        with the context.
        """
        settings, name = dict(self.settings), _given({"settings_hash": self._handle.hash})
        # Sending empty settings selects the context's stored ones, which a read of the window needs
        # if another client has used different settings.
        if not (settings or is_needed):
            return (yield from send(body=body))
        # For large settings, try their hash first. A node that does not know it asks for them.
        if name:
            try:
                return (yield from send(body={**body, **name}))
            except Conflict as error:
                if error.code != "settings_needed":
                    raise
        if "metadata" in settings:
            settings["default_metadata"] = settings.pop("metadata")
        return (yield from send(body={**body, **name, "settings": settings}))

    def window(
        self,
        read: WindowRead,
        if_version: int | None = None,
        at_version: int | None = None,
        explain: bool = False,
        for_seq: int | None = None,
    ) -> Steps[Window]:
        read, is_present = self._for_model(read), at_version is None and for_seq is None
        held = self._windows.get(read.key(self.path)) if is_present else None
        query = {
            **read._asdict(),
            "segments": str(read.segments).lower(),
            "cache_marks": str(read.cache_marks).lower(),
            "if_version": if_version,
            "at_version": at_version,
            "for_seq": for_seq,
            "explain": "true" if explain else None,
            "base": held and held.base,
        }
        if is_present:
            send = partial(self.send, "POST", "/context", query=query)
            response = yield from self._with_settings(send, {}, is_needed=True)
            self._note_incarnation(response)
            self._handle.awaits_answer = True
        else:
            response = yield from self.send("GET", "/context", query=query)
        return self._window(read, held, response.json())

    def _window(
        self,
        read: WindowRead,
        held: Held | None,
        patch: JsonObject,
        appended: Appended | None = None,
    ) -> Window:
        body = self._windows.complete(read.key(self.path), held, with_bytes(patch, read.format))
        self._handle.has_existed = True
        window = Window(body, appended, self.incarnation or self._handle.asked_in)
        for warning in body.get("warnings", ()):
            warn_once(warning)
        if window.over_budget:
            logger.warning(
                "The window of %s has %d tokens, but a budget of %d (%s). Shorten the messages "
                "that must stay, or give a larger budget.",
                self._id,
                window.used_tokens,
                window.token_budget,
                window.body.get("over_budget_reason"),
            )
        return window

    def report_usage(self, usage: Any, window: Window | None) -> Steps[None]:
        used = {} if window is None else {"used_tokens": window.used_tokens}
        query = {"incarnation": self._handle.asked_in if window is None else window.incarnation}
        body = {"usage": usage, **used}
        yield from self.send("POST", "/usage", body=body, query=query, key=new_key())

    def page(
        self,
        before_seq: int | None,
        after_seq: int | None,
        limit: int,
        format: str,
        branch: str = "active",
        media: str = "inline",
        other_context: str | None = None,
        internal: bool = True,
    ) -> Steps[Page]:
        """Read a page of the history, by default the newest. A missing context gives an empty
        page."""
        cursors = {"before_seq": before_seq, "after_seq": after_seq}
        path = "/messages" if _given(cursors) else "/tail"
        try:
            response = yield from self.send(
                "GET",
                path,
                query={
                    **cursors,
                    "limit": limit,
                    "branch": branch,
                    "format": format,
                    "media": media,
                    "other_context": other_context,
                    "internal": None if internal else "false",
                },
            )
        except NotFound as error:
            if error.code != "context_not_found":
                raise
            return Page([], 0, None, None)
        return parse_page(with_bytes(response.json(), format))

    def info(self) -> Steps[ContextInfo]:
        response = yield from self.send("GET")
        self._handle.described = response.headers.get(INCARNATION)
        return parse_info(response.json(), self._prefix)

    def update(self, settings: Mapping[str, Any]) -> Steps[ContextInfo]:
        others = {name: value for name, value in settings.items() if name != "metadata"}
        # Otherwise the next call would override the new values with its old ones.
        stale = {*others, *(["model_family"] if "model" in others else [])}
        kept = {name: each for name, each in self.settings.items() if name not in stale}
        try:  # A PUT would restore a deleted context, and a patch never does.
            response = yield from self._merge(settings.get("metadata", {}))
        except NotFound as error:
            if "metadata" in settings:  # It must not bring back a chat that was erased.
                raise NotFound(NO_CONTEXT_TO_UPDATE, code=error.code, status=error.status) from None
            response = yield from self._create(kept | others)
        if others:
            response = yield from self.send("PUT", body=others, key=new_key())
        self._use(kept)
        return parse_info(response.json(), self._prefix)

    def _create(self, settings: Mapping[str, Any]) -> Steps[Response]:
        """Create a missing context as a call with these settings would."""
        body = {name: value for name, value in settings.items() if name != "metadata"}
        body |= _given({"default_metadata": settings.get("metadata")})
        return self.send("PUT", body=body, query={"if_missing": "true"}, key=new_key())

    def open_for(self, user: str | int, access: str) -> Steps[None]:
        """See `Store.open_chat`."""
        if access not in ("read", "follow", "write", "create"):
            raise ValueError('access must be "read", "follow", "write" or "create".')
        unchecked, self.checked = copy.copy(self), Checked(user)
        info = yield from self._found(self.info())
        # To a user, the chat of another looks missing too.
        if info is None and access == "follow" and not (yield from self._found(unchecked.info())):
            self.incarnation = "none"
            return
        if info is None and user != "" and access == "create":
            metadata = {**self.settings.get("metadata", {}), "user": user}
            response = yield from self._found(self._create({**self.settings, "metadata": metadata}))
            info = None if response is None else parse_info(response.json(), self._prefix)
        if info is None or info.status != "active":
            raise no_such_chat()
        if info.role == "visitor" and access in ("write", "create"):
            raise no_such_chat()
        self.checked, self.incarnation = Checked(user, info.role), info.incarnation

    @staticmethod
    def _found[T](steps: Steps[T]) -> Steps[T | None]:
        with suppress(NotFound, Deleted):
            return (yield from steps)
        return None

    def change_members(self, change: str, users: Iterable[UserId]) -> Steps[ContextInfo]:
        body = {change: [*map(required_user_id, users)]}
        response = yield from self.send("PUT", "/members", body=body)
        return parse_info(response.json(), self._prefix)

    def restore(self) -> Steps[ContextInfo]:
        yield from self.info()  # A PUT would create a purged context again.
        response = yield from self.send("PUT", body={}, key=new_key())
        return parse_info(response.json(), self._prefix)

    def compact(
        self,
        replacement: Iterable[Any],
        *,
        covers: tuple[int, int] | None,
        through_seq: int | None,
        if_version: int | None,
        replace_system: bool,
        key: str | None,
    ) -> Steps[int]:
        given = list(replacement)
        if not given and covers is None:
            raise TypeError("Give messages to replace the window, or covers to remove some.")
        options = {
            "covers": covers,
            "through_seq": through_seq,
            "if_version": if_version,
            "replace_system": replace_system or None,
        }
        body = {"replacement": extract_messages(given) if given else [], **_given(options)}
        send = self.for_answer().send
        response = yield from send("POST", "/compact", body=body, key=key or new_key())
        result = response.json()
        if result.get("discarded"):
            logger.warning(SUMMARY_DISCARDED)
        return int(result["version"])

    def switch_branch(self, **options: MessageName | None) -> Steps[ContextInfo]:
        """Switch to another branch of the chat, such as the version before an edit. `options` are
        the arguments of `Context.switch_branch`."""
        response = yield from self.send("PUT", "/branch", body=_given(options), key=new_key())
        return parse_info(response.json(), self._prefix)

    def fork(
        self, seq: int | None, id: str | None, metadata: Mapping[str, Any] | None
    ) -> Steps[ContextInfo]:
        name = {"prefix": self._prefix or None} if id is None else {"id": self._prefix + id}
        body = _given({"seq": seq, "metadata": metadata, **name})
        response = yield from self.send("POST", "/fork", body=body, key=new_key())
        return parse_info(response.json(), self._prefix)

    def preview_policy(self, settings: Mapping[str, Any]) -> Steps[PolicyPreview]:
        body = encode({"context": self._prefix + self._id, **settings})
        yield from self.require_member()
        response = yield from self.exchange.send(Request("POST", "/v1/policies/preview", body))
        return parse_response(PolicyPreview, response.json())

    def require_member(self) -> Steps[None]:
        """Check the user and the context's life before a request that takes neither."""
        if self.view and (yield from self.send("GET")).json().get("role") == "visitor":
            raise no_such_chat()

    def message(self, message: MessageName, media: str = "inline") -> Steps[JsonObject]:
        """Fetch one message by its seq or id, even if an edit has since replaced it. Raises
        `NotFound` if it does not exist."""
        if isinstance(message, str):
            return dict((yield from self.get(_message_path(message), {"media": media})).json())
        page = yield from self.page(None, max(message, 1) - 1, 1, "parts", "all", media)
        if page.seqs != [message]:
            raise NotFound(f"The context has no message {message}.")
        return page.messages[0]

    def patch_message_metadata(
        self, message: int | str, patch: Mapping[str, Any]
    ) -> Steps[dict[str, Any]]:
        path = f"{_message_path(message)}/metadata"
        send = self.for_answer().send
        response = yield from send("PATCH", path, body={"metadata": patch}, key=new_key())
        return dict(response.json()["metadata"])

    def file(self, reference: str) -> Steps[File]:
        sha256 = reference.rpartition("/")[2]
        response = yield from self.send("GET", f"/files/{quote(sha256, safe='')}")
        return File(response.body, response.headers["Content-Type"], sha256)

    def pin(self, seq: int, is_pinned: bool) -> Steps[int]:
        method = "PUT" if is_pinned else "DELETE"
        response = yield from self.send(method, f"/messages/{seq}/pin")
        return int(response.json()["version"])

    def hide(self, message: MessageName, is_hidden: bool) -> Steps[int]:
        method = "PUT" if is_hidden else "DELETE"
        response = yield from self.send(method, f"{_message_path(message)}/hidden")
        return int(response.json()["version"])

    def clear(self, through: MessageName | None) -> Steps[int]:
        response = yield from self.send("PUT", "/cleared", body={"through": through}, key=new_key())
        return int(response.json()["version"])

    def erase_message(self, message: int | str) -> Steps[Erased]:
        response = yield from self.send("DELETE", _message_path(message))
        self._windows.forget(self.path)
        body = response.json()
        forks = [
            id.removeprefix(self._prefix) for id in body["forks"] if id.startswith(self._prefix)
        ]
        # Forks outside this client's prefix were left out, because it cannot address them.
        is_complete = body["forks_complete"] and len(forks) == len(body["forks"])
        derived = tuple(body.get("also_erased", ()))
        advice = body.get("advice", "")
        threads = tuple(id.removeprefix(self._prefix) for id in body.get("threads", ()))
        return Erased(body["seq"], body["version"], forks, is_complete, derived, advice, threads)

    def delete(self, purge: bool, purge_after: str | None, keep_forks: bool) -> Steps[None]:
        """Delete the context, if it exists. With `purge`, its messages are erased for good.
        Otherwise it stays readable, but rejects writes."""
        query = {
            "purge": "true" if purge else None,
            "purge_after": purge_after,
            "keep_forks": "true" if keep_forks else None,
        }
        try:
            response = yield from self.send("DELETE", query=query)
            if advice := response.headers.get("x-erasure-advice"):
                logger.warning("A purge may not be complete. %s", advice)
        except NotFound:
            if self.checked is not None and self.checked.role == "visitor":
                raise
        # A bot may begin the next chat with a greeting, but a model may still be writing.
        self._handle.has_existed = self._handle.awaits_answer
        self._windows.forget(self.path)

    def get(self, path: str, query: Mapping[str, Any]) -> Steps[Response]:
        return self.send("GET", path, query=query)

    def stop(self, turn: str | None) -> Steps[int]:
        response = yield from self.send("POST", "/stop", body=_given({"turn": turn}))
        return int(response.json()["stopped"])

    def withdraw(self, message: MessageName, reason: str) -> Steps[list[int]]:
        body = {"message": message, "reason": reason}
        response = yield from self.for_answer().send("POST", "/withdraw", body=body)
        return list(response.json()["seqs"])

    def _merge(self, metadata: Mapping[str, Any]) -> Steps[Response]:
        body = {"metadata": metadata}
        is_title = metadata.get("suggested_title") is not None
        query = {"incarnation": self._handle.described if is_title else None}
        return self.send("PATCH", "/metadata", body=body, query=query, key=new_key())

    def send(
        self,
        method: str,
        path: str = "",
        *,
        body: Mapping[str, Any] | None = None,
        query: Mapping[str, Any] | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Steps[Response]:
        """Send a request to `path`, which is relative to the context's URL."""
        given = _given(query or {}) | self.view
        path = self.path + path + ("?" + urlencode(given) if given else "")
        return self.exchange.send(
            Request(method, path, None if body is None else encode(body), key, timeout_s=timeout_s)
        )


@lru_cache(maxsize=100)
def warn_once(text: str) -> None:
    logger.warning("%s", text)


def _message_path(message: int | str) -> str:
    """Return a message's URL path relative to its context, given the message's seq or id."""
    if isinstance(message, str):
        return "/messages/by-id/" + quote(message, safe="").replace(".", "%2E")
    return f"/messages/{message}"


def key_info(exchange: Exchange) -> Steps[KeyInfo]:
    """Fetch the permissions, limits and storage usage of the client's API key."""
    body = (yield from exchange.send(Request("GET", "/v1/key"))).json()
    used = body["usage"]
    return parse_response(KeyInfo, {**used, **body, "used_bytes": used["storage_bytes"]})


def _given(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}
