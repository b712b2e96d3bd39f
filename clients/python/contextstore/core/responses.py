"""The types that the client's methods return."""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

A = TypeVar("A")

if TYPE_CHECKING:  # The standard TypeVar takes a default only from Python 3.13 on.
    import typing_extensions

    Request_co = typing_extensions.TypeVar("Request_co", covariant=True, default=Any)
else:
    Request_co = TypeVar("Request_co", covariant=True)


@dataclass(frozen=True)
class Appended:
    """The result of an append."""

    seq: int
    """The position of the last appended message in the history, counted from 1."""
    version: int
    """The version of the window after the append."""
    token_estimate: int
    """The size of the messages in tokens."""
    first_seq: int = 0
    """The position of the first message of a batch."""
    recall: dict[str, Any] | None = None
    """Which old messages the store brought back into the window because they match the appended
    question. It has their `seqs` and `tokens`, or the reason why the search was `skipped`. With an
    embedding model, `embeddings` has the status of semantic search. None if recall is off."""

    def __post_init__(self) -> None:
        if not self.first_seq:
            object.__setattr__(self, "first_seq", self.seq)


@dataclass(frozen=True)
class Erased:
    """The result of erasing a message."""

    seq: int
    version: int
    forks: list[str]
    """The ids of the contexts that were forked from this one, and may still have a copy of the
    erased message."""
    forks_complete: bool
    """Whether `forks` lists every forked context that may still have the erased message. If not,
    find the others by listing the contexts whose metadata field `forked_from` is this context's id,
    including any tenant prefix."""
    also_erased: tuple[int, ...] = ()
    """The seqs of the tool results that were erased too because they quoted the message, such as
    results of `search_history`."""


@dataclass(frozen=True)
class File:
    """A downloaded file that is attached to a message, such as an image."""

    content: bytes = dataclasses.field(repr=False)
    media_type: str
    """A media type that is safe to serve. Anything that a browser could run is
    `application/octet-stream`."""
    sha256: str


@dataclass(frozen=True)
class ContextInfo:
    """The configuration and state of a context. Times are RFC 3339 in UTC."""

    id: str
    status: str
    """`active` or `tombstoned` (deleted)."""
    token_budget: int
    """Maximum size of the window in tokens."""
    policy: dict[str, Any]
    """The policy's `strategy` and `config`, and `ref` if it is a named policy."""
    metadata: dict[str, Any]
    version: int
    """The window's version, a number that increases whenever the window changes."""
    last_seq: int
    """The seq of the newest message, or 0 if there is none."""
    head_seq: int
    """The seq of the message at which the chat currently ends. It is below `last_seq` if the user
    has switched back to an earlier branch, such as the version before an edit."""
    used_tokens: int
    """The size of the window in tokens."""
    created_at: str
    updated_at: str
    instructions: Any = None
    """The system prompt set on the context itself, not one inherited from its policy. It is None in
    the results of `list`; call `info` to get it."""
    tools: Any = None
    usage: dict[str, dict[str, int]] = dataclasses.field(default_factory=dict)
    """The providers' token counts for the messages of all branches, by model. `input_tokens`
    includes `cache_read_tokens` and `cache_write_tokens`, and `output_tokens` includes
    `reasoning_tokens`."""
    last_message_at: str | None = None
    """The time of the newest message, or None if there is none. Changes to the metadata or the
    window do not affect it."""
    preview: str | None = None
    """The start of the first user message with text, for a chat without a title."""
    retention: str | None = None
    """The retention period set on the context itself, not one from its policy or the cluster."""
    expires_at: str | None = None
    """The time at which the context will be purged, unless it is written to before then."""
    cleared_seq: int = 0
    """The seq up to which `Context.clear` has hidden the messages from the model, or 0."""
    withheld_seq: int = 0
    """Messages up to this seq are never quoted in the user's other chats. This is set when a
    remembered fact from this chat is forgotten or corrected, so that the old fact does not
    return."""


@dataclass(frozen=True)
class ContextList:
    """A page of a list of contexts."""

    contexts: list[ContextInfo]
    next_cursor: str | None
    """The `cursor` for the next page; None on the last one."""


@dataclass(frozen=True)
class KeyInfo:
    """The permissions, limits and storage usage of an API key."""

    name: str
    scopes: list[str]
    prefix: str
    """The key can access only contexts whose ids begin with this prefix. An empty prefix allows
    all."""
    requests_per_second: float | None
    """The key's rate limit, if it has one."""
    storage_bytes: int | None
    """The key's storage quota, if it has one. It limits `used_bytes`."""
    contexts: int
    messages: int
    used_bytes: int


@dataclass(frozen=True)
class Page:
    """Some messages of a history, in chronological order."""

    messages: list[dict[str, Any]]
    last_seq: int
    """The seq of the context's newest message, which need not be on this page."""
    previous: int | None
    """The value to pass as `before_seq` to get older messages; None if there are none."""
    next: int | None
    """The value to pass as `after_seq` to get newer messages; None if there are none."""
    seqs: list[int] = dataclasses.field(default_factory=list)
    """The seq of each item in `messages`. Converting to an SDK's format can split a stored message,
    whose seq then repeats, or merge several, which then have the first one's seq."""
    metadata: dict[int, dict[str, Any]] = dataclasses.field(default_factory=dict)
    """By seq, the metadata of the messages that have any."""
    head_seq: int = 0
    """The seq of the message at which the chat currently ends. It is below `last_seq` if the user
    has switched back to an earlier branch, such as the version before an edit."""
    siblings: dict[int, list[int]] = dataclasses.field(default_factory=dict)
    """Maps the seq of each edited or regenerated message to the seqs of all its alternatives,
    oldest first. `{5: [3, 5, 9]}` means that message 5 is the second of three."""
    erased: list[int] = dataclasses.field(default_factory=list)
    """The seqs of this page's permanently erased messages. If the page was read in an SDK's format,
    they are missing from `messages`."""
    hidden: list[int] = dataclasses.field(default_factory=list)
    """The seqs of this page's messages that `hide` or `clear` has hidden from the model."""


@dataclass(frozen=True)
class PolicyPreview:
    """Compares a conversation under its current settings (`before`) and under new ones (`after`).
    Both have `used_tokens`, `leaves` (the messages missing from the last window), `rewrites`
    (compactions), and `stable_share` (the share of tokens that a prompt cache would hold)."""

    from_seq: int
    """The seq of the first message that the preview replayed under the new settings."""
    last_seq: int
    before: dict[str, Any]
    after: dict[str, Any]


def parse_page(body: Mapping[str, Any]) -> Page:
    """Convert the server's response for a page of messages to a `Page`."""
    body = {**body, "siblings": {int(seq): each for seq, each in body["siblings"].items()}}
    if "seqs" in body:
        metadata = {int(seq): each for seq, each in body["metadata"].items()}
        return parse_response(Page, {**body, "metadata": metadata})
    # The format `parts` has no separate lists, because each message carries these fields.
    seqs = [each["seq"] for each in body["messages"]]
    metadata = {each["seq"]: each["metadata"] for each in body["messages"] if each.get("metadata")}
    for flag in ("erased", "hidden"):
        body[flag] = [each["seq"] for each in body["messages"] if each.get(flag)]
    return parse_response(Page, {**body, "seqs": seqs, "metadata": metadata})


def parse_response(kind: type[A], body: Mapping[str, Any]) -> A:
    """Build the dataclass `kind` from a response. Fields that this release does not know are
    ignored."""
    names = {field.name for field in dataclasses.fields(kind)}  # type: ignore[arg-type]
    return kind(**{name: value for name, value in body.items() if name in names})


class Window(Generic[Request_co]):
    """What the model gets: the `request` for its SDK, and facts about it.

        client.chat.completions.create(model=model, **window.request)

    `docs/using/windows.md` explains the attributes.
    """

    def __init__(self, body: dict[str, Any], appended: Appended | None = None) -> None:
        self.body = body
        """The window's complete JSON from the HTTP API, including fields that have no attribute
        here."""
        self.appended = appended
        """The result of the append, if `step` returned the window."""
        names = ("system", "instructions", "messages", "input", "tools", "toolConfig")
        self._arguments: dict[str, Any] = {name: body[name] for name in names if name in body}
        if "contents" in body:
            config = {
                name: body[name] for name in ("system_instruction", "tools") if body.get(name)
            }
            self._arguments = {"contents": body["contents"], "config": config}

    def __repr__(self) -> str:
        return (
            f"<Window version={self.version} messages={len(self.messages)}"
            f" tokens={self.used_tokens}/{self.token_budget}>"
        )

    @property
    def request(self) -> Request_co:
        """The keyword arguments to pass to the model's SDK, as in `create(model=…,
        **window.request)`.

        They contain the system prompt, the tools and the messages. The messages are in `messages`,
        or in `input` for `openai-responses` and `contents` for `gemini`.
        """
        return cast(Request_co, self._arguments)

    @property
    def messages(self) -> list[dict[str, Any]]:
        """The window's messages, whether the SDK's request calls them `messages`, `input` or
        `contents`."""
        body = self.body
        found: list[dict[str, Any]] = (
            body.get("messages") or body.get("input") or body.get("contents") or []
        )
        return found

    @property
    def version(self) -> int:
        """A number that increases whenever the window changes. Pass it as `if_version` to make a
        write fail if the window has changed since."""
        return int(self.body["version"])

    @property
    def token_budget(self) -> int:
        """Maximum size of the window in tokens."""
        return int(self.body["token_budget"])

    @property
    def used_tokens(self) -> int:
        """The size of the window in tokens."""
        return int(self.body["used_tokens"])

    @property
    def over_budget(self) -> bool:
        """Whether the window exceeds its token budget, because the messages that cannot be dropped,
        such as pinned ones, are too large."""
        return bool(self.body["over_budget"])

    @property
    def needs_compaction(self) -> bool:
        """Whether the window is so full that your app should replace old messages by a summary with
        `compact`. This is for the policy `manual`."""
        return bool(self.body["needs_compaction"])

    @property
    def waits_for(self) -> list[str]:
        """The ids of the tool calls at the end of the window that have no result yet. Append their
        results before you call the model."""
        return list(self.body.get("waits_for", ()))

    @property
    def waiting_calls(self) -> list[dict[str, Any]]:
        """The tool calls that have no result yet, each with `id`, `name` and `input`. Run them, and
        append each result as `{"role": "tool", "tool_call_id": id, "content": result}`."""
        return list(self.body.get("waiting_calls", ()))

    @property
    def ends_with(self) -> str:
        """The role of the last message. If it is `assistant`, the model has nothing to answer."""
        return str(self.body.get("ends_with", ""))

    @property
    def explanation(self) -> list[dict[str, Any]]:
        """Which messages the window kept, changed or dropped, if it was read with `explain=True`.
        Each entry gives the `state` of the messages `from_seq` to `to_seq`. Most also give the
        `reason`, and the window `version` at which it happened."""
        return list(self.body.get("explanation", ()))

    @property
    def omitted(self) -> list[dict[str, Any]]:
        """The differences between the stored chat and what the model gets, such as a file that the
        format does not support. Each has the message's `seq`, the index of its `part`, a `code`
        such as "media_unsupported", and a readable `why`."""
        return list(self.body.get("omitted", ()))

    @property
    def warnings(self) -> list[str]:
        """Problems that the server has found with the window or its settings. They are also
        logged."""
        return list(self.body.get("warnings", ()))
