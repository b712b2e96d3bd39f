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
    """The position of the last message in the history, from 1."""
    version: int
    """The version of the window after the append."""
    token_estimate: int
    """The size of the messages in tokens."""
    first_seq: int = 0
    """The position of the first message of a batch."""
    recall: dict[str, Any] | None = None
    """The result of recalling earlier messages for this question, if recall was on: the quoted
    `seqs` and their `tokens`, or why it was `skipped`. With an embedding model it also has
    `embeddings`, as in `SearchResults`."""

    def __post_init__(self) -> None:
        if not self.first_seq:
            object.__setattr__(self, "first_seq", self.seq)


@dataclass(frozen=True)
class Erased:
    """The result of erasing a message."""

    seq: int
    version: int
    forks: list[str]
    """The ids of the context's forks that may still have a copy of the message."""
    forks_complete: bool
    """False if there may be more forks: list the contexts by the metadata field `forked_from`,
    whose value begins with the store's prefix."""
    also_erased: tuple[int, ...] = ()
    """The seqs of the results of history tools that quoted the message, and are erased with it."""


@dataclass(frozen=True)
class File:
    """A file of a message."""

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
    """Counts the changes of the window."""
    last_seq: int
    """The seq of the newest message, or 0 if there is none."""
    head_seq: int
    """The last message of the active branch."""
    used_tokens: int
    """The size of the window in tokens."""
    created_at: str
    updated_at: str
    instructions: Any = None
    """The system prompt set on the context itself, not one from its policy. Lists of contexts omit
    it and `tools`."""
    tools: Any = None
    usage: dict[str, dict[str, int]] = dataclasses.field(default_factory=dict)
    """The providers' token counts for the messages of all branches, by model. `input_tokens`
    includes `cache_read_tokens` and `cache_write_tokens`, and `output_tokens` includes
    `reasoning_tokens`."""
    last_message_at: str | None = None
    """The time of the newest message, or None if there is none. A rename or a compaction does not
    change it."""
    preview: str | None = None
    """The start of the first user message with text, for a chat without a title."""
    retention: str | None = None
    """The retention period set on the context itself, not one from its policy or the cluster."""
    expires_at: str | None = None
    """The time at which the context will be purged, unless it is written to before then."""
    cleared_seq: int = 0
    """The last message that `clear` has hidden; 0 if there is none."""
    withheld_seq: int = 0
    """Messages up to this seq are not quoted in the user's other chats, because a fact from them
    was forgotten or replaced."""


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
    """The newest message of the context."""
    previous: int | None
    """`before_seq` of the page with older messages; None if there are none."""
    next: int | None
    """`after_seq` of the page with newer messages; None if there are none."""
    seqs: list[int] = dataclasses.field(default_factory=list)
    """The seq of each of `messages`. In the format of another SDK, a stored message may become
    several with the same seq, and several may become one with the seq of the first."""
    metadata: dict[int, dict[str, Any]] = dataclasses.field(default_factory=dict)
    """By seq, the metadata of the messages that have any."""
    head_seq: int = 0
    """The last message of the active branch."""
    siblings: dict[int, list[int]] = dataclasses.field(default_factory=dict)
    """Maps the seq of each edited or regenerated message to the seqs of all its alternatives,
    oldest first. `{5: [3, 5, 9]}` means that message 5 is the second of three."""
    erased: list[int] = dataclasses.field(default_factory=list)
    """The seqs of the erased messages. In an SDK's format, `messages` omits them."""
    hidden: list[int] = dataclasses.field(default_factory=list)
    """The seqs of the messages that are hidden from the model, or cleared."""


@dataclass(frozen=True)
class PolicyPreview:
    """Compares a conversation under its current settings (`before`) and under new ones (`after`).
    Both have `used_tokens`, `leaves` (the messages missing from the last window), `rewrites`
    (compactions), and `stable_share` (the share of tokens that a prompt cache would hold)."""

    from_seq: int
    """The first message that was replayed."""
    last_seq: int
    before: dict[str, Any]
    after: dict[str, Any]


def parse_page(body: Mapping[str, Any]) -> Page:
    """Parse a page of history. In the format `parts`, seqs and metadata are collected from the
    messages themselves."""
    body = {**body, "siblings": {int(seq): each for seq, each in body["siblings"].items()}}
    if "seqs" in body:
        metadata = {int(seq): each for seq, each in body["metadata"].items()}
        return parse_response(Page, {**body, "metadata": metadata})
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
        """The whole window as the HTTP API has it."""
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
        """The arguments of the SDK's call, with the type that `contextstore.formats` has for it.

        It has `messages` (openai, anthropic, bedrock, langchain), `input` (openai-responses) or
        `contents` (gemini), and the instructions and tools where the SDK takes them."""
        return cast(Request_co, self._arguments)

    @property
    def messages(self) -> list[dict[str, Any]]:
        """The messages, whatever the SDK calls them."""
        body = self.body
        found: list[dict[str, Any]] = (
            body.get("messages") or body.get("input") or body.get("contents") or []
        )
        return found

    @property
    def version(self) -> int:
        """Counts the changes of the window. Use it as `if_version`."""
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
        """Whether the messages that must stay are larger than the budget."""
        return bool(self.body["over_budget"])

    @property
    def needs_compaction(self) -> bool:
        """Whether it is time to write a summary, with the policy `manual`."""
        return bool(self.body["needs_compaction"])

    @property
    def waits_for(self) -> list[str]:
        """The tool calls at the end that have no result yet. Append their results first."""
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
        """What happened to each message, if the window was read with `explain`. Each range has
        `from_seq`, `to_seq` and `state`, and most have the `version` and `reason` of the
        compaction."""
        return list(self.body.get("explanation", ()))

    @property
    def omitted(self) -> list[dict[str, Any]]:
        """All that is left out, changed or added for the model: `seq`, `part`, a `code` for
        programs, such as "media_unsupported", and `why` for people."""
        return list(self.body.get("omitted", ()))

    @property
    def warnings(self) -> list[str]:
        """Problems that the server has found with the window or its settings. They are also
        logged."""
        return list(self.body.get("warnings", ()))
