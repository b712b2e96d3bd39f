"""The types of the HTTP API's request bodies.

These types validate incoming JSON, and their docstrings are published in the OpenAPI document.
Unknown fields are rejected. Sending `null` is the same as omitting a field, except for a few
settings, such as `retention`, where it removes the setting.
"""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.http.schema.accounts import AccountName, Limits, PricesBody
from context_node.http.schema.queries import Cursor, Format, Prefix
from context_node.state.api.ancestry import Ancestry
from context_node.state.api.answers import Ending
from context_node.state.api.fields import (
    MESSAGE,
    Base,
    Budget,
    Count,
    Instructions,
    MessageName,
    ModelFamily,
    Ratio,
    Retention,
    Seq,
    Tools,
    Version,
)
from context_node.state.api.searches import ENTRY_CHARS_MAX, Recall
from context_node.state.api.turns import (
    AppName,
    CheckKey,
    Decision,
    Passage,
    Progress,
    Recovery,
    Refusal,
)
from context_node.state.shard.lineage import Site
from context_windows.formats.reading.usage import COUNT_MAX
from context_windows.preparation.fields import JsonObject, MessageId, MetadataObject, Tokens

Epoch = Annotated[
    int, Meta(ge=0, le=2**62, description="Epoch of the administrator; 0 disables the check.")
]
Batch = Annotated[list[msgspec.Raw], Meta(min_length=1, extra_json_schema={"x-items": MESSAGE})]
SettingsHash = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=64,
        description="A name for the settings, such as their hash. While they are in force, later"
        " calls can send it alone. Otherwise those get 409 `settings_needed`.",
    ),
]
NodeNumber = Annotated[int, Meta(ge=1, le=2**22)]
ReplicaId = Annotated[int, Meta(ge=1, le=2**62)]
Time = Annotated[int, Meta(ge=0, le=2**45)]
Total = Annotated[int, Meta(ge=0, le=2**53)]


CallIds = Annotated[list[str], Meta(max_length=1_000)]
ToolNames = Annotated[
    list[Annotated[str, Meta(min_length=1, max_length=256)]], Meta(max_length=1_000)
]


UserId = Annotated[str, Meta(min_length=1, max_length=1_000)] | int


class ChatMembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The users who join a context, and those who leave it."""

    add: Annotated[list[UserId], Meta(max_length=1_000)] = []
    remove: Annotated[list[UserId], Meta(max_length=1_000)] = []


class PolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The policy that decides what to leave out when a chat no longer fits in its window.

    Either name a saved policy in `ref`, or define one inline with `strategy` and `config`.

    An inline policy can also set `recall`, which brings relevant old messages back into the window.
    If you set only `recall`, the strategy is `auto`.
    """

    strategy: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    config: JsonObject | None = None
    ref: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    recall: Recall | None = None


class SettingsBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings for one request, such as the model and the token budget.

    Omitted fields come from the context. If the request creates the context, the given fields are
    saved as its settings. Otherwise they apply to this request only. Two fields are saved in either
    case: `retention`, and `default_metadata`, which fills in missing metadata keys.

    `instructions` (the system prompt) and `tools` are included in the window and count towards its
    token budget. Set them to `null` to use the ones from the context's named policy.
    """

    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    """How full the window may get before the policy shortens it, as a fraction of the tokens
    available for messages."""
    target_ratio: Ratio | None = None
    """How full the window may be after the policy has shortened it, as a fraction of the tokens
    available for messages. Must be less than `trigger_ratio`."""
    policy: PolicyBody | None = None
    tokenizer: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    """The name of the model that you send the window to, such as `gpt-5.2`. It determines the
    defaults for `token_budget` and `tokenizer`."""
    model_family: ModelFamily | None = None
    default_metadata: MetadataObject | None = None
    instructions: Instructions | UnsetType | None = UNSET
    tools: Tools | UnsetType | None = UNSET
    retention: Retention | UnsetType | None = UNSET


class ContextBody(SettingsBody, frozen=True):
    """The settings with which to create or update a context. Omitted fields are left unchanged, or
    get the cluster's defaults if the context is new.

    `instructions` (the system prompt) and `tools` are included in every window and count towards
    its token budget. Set them to `null` to use the ones from the context's policy.

    `metadata` replaces all of the context's metadata, whereas `default_metadata` only adds missing
    keys.
    """

    metadata: MetadataObject | None = None
    recount: bool | None = None
    """Count the window's tokens again, even for messages whose counts the client supplied."""
    follow_policy: bool | None = None
    """Remove the context's own `token_budget`, `trigger_ratio` and `target_ratio`, so that its
    policy's values apply."""
    needs_approval: ToolNames | None = None
    """Replaces the tools that the context remembers as needing an approval. A definition or a
    policy that still says so adds its tool again."""
    may_need_approval: ToolNames = []
    """With `needs_approval`: the tools whose calls your app judges one by one."""
    withheld_seq: Count | None = None
    """Keep this chat's messages up to this seq from being recalled in the user's other chats. This
    cannot be undone.

    The range is extended if it would separate a question from its answer. Exports include this
    field, so the restriction survives an import.
    """
    ancestry: Ancestry | None = None
    """For imports: the place of a new context in its family of forks. An existing context keeps
    its own."""
    gaps: Annotated[list[tuple[Seq, Seq]], Meta(max_length=100_000)] | None = None
    """For imports: the inclusive ranges of a fork's tombstones that stand for the other branches of
    its source. They are not shown as variants."""


class CallBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings, such as the model and token budget, to apply to the window for this request."""

    settings: SettingsBody | None = None
    """The settings for this request."""
    settings_hash: SettingsHash | None = None


class WindowBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Asks an append to return the updated window too, which saves a second request.

    The fields match the parameters of `GET /v1/contexts/{id}/context`. The API key must also have
    the scope `read`.
    """

    format: Format | None = None
    model: Annotated[str, Meta(max_length=200)] | None = None
    model_family: ModelFamily | None = None
    budget_tokens: Budget | None = None
    explain: bool | None = None
    segments: bool | None = None
    cache_marks: bool | None = None
    base: Base | None = None


class AppendBody(CallBody, frozen=True):
    """A request to append one `message`, or a list of `messages` atomically. Any `settings` take
    effect before the messages are added.

    Messages normally go at the end of the chat. To edit or regenerate an earlier message, give its
    seq or id in `replaces`. To continue from an earlier message, give its seq or id in `parent` (0
    for the start of the chat). In both cases, the superseded messages are kept as an inactive
    branch of the chat.
    """

    message: Annotated[msgspec.Raw, Meta(extra_json_schema=MESSAGE)] | UnsetType = UNSET
    """One message, in our format or in that of an SDK."""
    messages: Batch | None = None
    """Several messages, which are stored all or not at all."""
    if_version: Version | None = None
    """Append only if the window has this version."""
    if_seq: Count | None = None
    """Append only if the context's newest message, on any branch, has this seq (the context's
    `last_seq`). Use it to detect concurrent writes."""
    window_version: Count | None = None
    """The `version` of the window that was sent to the model. It is stored with the appended
    assistant messages, so that you can later look up what the model saw."""
    window: WindowBody | None = None
    """Asks for the updated window in the response."""
    parent: MessageName | None = None
    """The seq or id of the message to continue from."""
    replaces: MessageName | None = None
    """The seq or id of the message to edit or regenerate."""


Reason = Annotated[str, Meta(max_length=100)]


class PageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the AI SDK's `useChat` has posted, and what your server knows about it. Only a user's
    text and files, approvals, and the results of the page's own tools are stored."""

    message: Any = None
    """The last of its `messages`. There is none if it regenerates a greeting."""
    trigger: Annotated[str, Meta(max_length=100)] | None = None
    """`regenerate-message` asks for an answer again. So does `retry-message`, after which an answer
    that was cut or is running goes on, even though `message_id` names it."""
    message_id: Annotated[str, Meta(max_length=1024)] | None = None
    """Its `messageId`."""
    path: list[Annotated[str, Meta(max_length=1024)]] | None = None
    """The ids of its other messages, if the question is to follow those and not the stored ones."""
    server_tools: CallIds = []
    """The names of the tools whose results a page must not supply."""
    page_tools: CallIds = []
    """The names of the tools that run in the page, even after an approval."""
    metadata: JsonObject | None = None
    """Your server's metadata for a question. The page's own is not stored."""


class ChunksBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Says which answer to stream, and what the page has of it."""

    position: JsonObject = {}
    """The `position` from the beginning of a turn, or `{"seq": QUESTION_SEQ}`. To go on after a
    broken stream, merge its `id`s into that, which are JSON objects."""


class CueBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Lets the model speak although no person has asked, as for a greeting or a reminder."""

    id: Annotated[str, Meta(min_length=1, max_length=200)]
    """Your name for this answer. A request with the same id gets the same answer."""
    text: Annotated[str, Meta(min_length=1)]
    """What the model is to do. No page shows it."""
    only_first: bool = False
    """Whether to leave it out if the chat has a question or an answer already."""


class TurnBody(CallBody, frozen=True):
    """A request to answer a question: a new `message`, or the stored one that `question` names."""

    message: Annotated[msgspec.Raw, Meta(extra_json_schema=MESSAGE)] | UnsetType = UNSET
    """A user's message with an `id`, which stays the same when it is sent again."""
    question: MessageName | None = None
    """The seq or id of a stored question, or of a message that answers it."""
    request: PageBody | None = None
    """In place of a question: a request of `useChat`, which may also be an edit, a retry or an
    approval."""
    cue: CueBody | None = None
    """In place of a question. It is stored only when no turn is running, waiting or paused. Until
    then the response has `waits_for`, and you send the request again."""
    token: Annotated[str, Meta(min_length=1, max_length=128)] | None = None
    """A random token of your choice, so that a repeat of this request gets the same turn even if
    the first response was lost. By default the node makes one."""
    window: WindowBody | None = None
    wait_s: Annotated[float, Meta(ge=0, le=60)] = 0
    """How long to wait while another worker is busy. The node may respond earlier; send the request
    again then."""
    retry: bool | None = None
    """Whether to try again if the question's answer has failed or was abandoned. By default, only a
    request without `wait_s` does."""
    decisions: Annotated[list[Decision], Meta(min_length=1, max_length=1_000)] | None = None
    """In place of a question: a person's decisions about the calls at which the turn is paused."""
    owner: UserId | UnsetType = UNSET
    """The user who asks, as in the parameter `user`. A context that this request creates is theirs.
    """
    name: Annotated[str, Meta(max_length=200)] = ""
    """The name under which the question's sender speaks."""
    account: AccountName | UnsetType = UNSET
    """Who pays, such as an organisation. The answer and its tokens are summed for it, and for the
    question's sender."""
    limits: Limits = []
    """The question is refused if one of these is used up. Without `account`, they count in the
    tenant's unnamed account."""
    prices: PricesBody = {}
    """For a limit on cost, by the name of the model. An unlisted model gets the highest."""
    recovery: Recovery | None = None
    takeover: bool = False
    """With `question` and `recovery`: begin only the turn that `POST /v1/takeovers` has offered."""
    hold_calls: bool = False
    """Whether you will ask with `start` before you run a call. Otherwise each call counts as
    started once a response has listed it."""
    needs_approval: ToolNames = []
    """The tools whose calls wait for a person's decision. The context remembers them."""
    may_need_approval: ToolNames | bool = False
    """The tools whose calls you judge one by one, and pause at yourself. The context remembers
    them, and a writer that does not name them gets none of their calls undecided. With `true` you
    judge all tools, and name each in the write that pauses at it."""
    passages: bool = False
    """Whether you have passages to give. The response then has `query` if the answer needs them."""
    searches: bool = False
    """With `passages`: whether a function finds them, which may reject the question. You then get
    the earlier questions as `unchecked` that were asked so, and never reached it."""
    guard: bool = False
    """Whether you check each message of a user before the model reads it. Until you have, you get
    `unchecked` in place of a window."""
    follow: bool = False
    """Whether to stop waiting as soon as another worker runs this question's turn, in order to
    follow its draft."""
    if_busy: Literal["wait", "stop"] = "wait"
    """What a new question does to a running turn."""
    regenerate: MessageId | None = None
    """To get another answer to a question, a name of your choice for that answer."""
    parent: MessageName | None = None
    replaces: MessageName | None = None
    """The question that the user has edited."""
    answer: Annotated[msgspec.Raw, Meta(extra_json_schema=MESSAGE)] | UnsetType = UNSET
    """The first form of the answer, if you want to choose its id. With the id of an open answer
    that ends the chat, the turn goes on in that message."""
    if_version: Version | None = None


class ClaimBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A worker's request for turns to take over."""

    app: AppName
    """The name that the turns' requests have given in `recovery`."""
    prefix: Prefix = ""
    age_max_s: Annotated[int, Meta(ge=1, le=3_600)] = 900
    """Turns whose worker has been gone for longer stay as they are."""
    limit: Annotated[int, Meta(ge=1, le=100)] = 10
    wait_s: Annotated[float, Meta(ge=0, le=60)] = 0
    """How long to wait if there is none. The node may respond earlier."""


class RejectBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Rejects one message from `unchecked`. Your turn goes on, unless it is the turn's question."""

    key: CheckKey
    reason: Annotated[str, Meta(min_length=1, max_length=2_000)]
    """What pages show in place of its answer."""


class WriteBody(CallBody, frozen=True):
    """A turn's next messages, its ending, or a request for its window."""

    messages: Batch | None = None
    """The model's output and tool results."""
    open: bool = False
    """Whether the last message is not finished, and is saved as the draft. A message with an id can
    also say so itself."""
    window: WindowBody | None = None
    steer: bool = True
    """Whether `window` may have questions that have come since the turn began. If false, those that
    wait get the next turn. Say so in each of the turn's writes."""
    finish_reason: Reason | Annotated[list[Reason], Meta(max_length=8)] | None = None
    """The provider's reason for ending the output, such as `max_tokens`. It sets the ending, and
    decides whether the calls may run. If the response has several reasons, give all."""
    start: CallIds = []
    """With `hold_calls`: the ids of the calls that you are about to run. Run them only if this
    request succeeds, and the turn is still `running`."""
    start_next: bool = False
    """With `hold_calls` and `messages`: also start the call that is next, or all those next that
    only read. The response lists them as `started`. Run them, even if you are shutting down."""
    running: CallIds = []
    """The ids of the calls that a framework or a page runs without asking."""
    ending: Ending | None = None
    """Ends the turn. Not needed after a final answer."""
    error: Annotated[str, Meta(min_length=1, max_length=2_000)] | None = None
    """With the ending `failed`: the reason, which pages show to their users."""
    cause: Annotated[str, Meta(min_length=1, max_length=2_000)] | None = None
    """With the ending `failed`: the reason for whoever runs the app. It is stored, so leave out
    secrets."""
    hand_over: bool = False
    """Leaves the turn to another worker of the app that `recovery` has named. Send it alone."""
    more: bool = False
    """Whether the answer may go on, even if the last message looks final. Such a message is then
    kept as the `draft`. Send it again at the beginning of your next write."""
    pause: CallIds | bool = False
    """The ids of the calls that need a person's decision. The turn is `paused` until all have one.
    `true` means all calls without a result, which then count as possibly started."""
    may_need_approval: ToolNames = []
    """With `pause`: as in the beginning of a turn."""
    window_version: Count | None = None
    """The `version` of the window that the model got, if it is not the turn's own."""
    passages: Annotated[list[Passage], Meta(max_length=1_000)] | None = None
    """Texts for this answer's model, the best first. Send them alone, or with `window`."""
    refusal: Refusal | None = None
    """The provider's error. Send it with `window` if you may call the model again, and in any case
    with the ending `failed`."""
    withdraw: Literal["answer", "question", "unanswered"] | None = None
    """With the ending `failed` and `error`: does what `POST /withdraw` does. The turn is then
    `stopped`, so that no retry goes on with it. `question` rejects all of the turn's questions, and
    `unanswered` also their sender's earlier ones since the last answer."""
    withdraw_seq: Seq | None = None
    """With `withdraw`: a message of your answer. With it, the answer is withdrawn even if another
    turn has begun since."""
    passed: Annotated[list[CheckKey], Meta(max_length=200)] = []
    """The `key` of each message from `unchecked` that has passed. Any write can have this."""
    reject: RejectBody | None = None
    verdict: Literal["pending", "passed"] | None = None
    """`pending` says that you check the answer once it has ended. The next turn then waits for
    about three seconds, or until you write `withdraw`, or `passed` alone."""


class WithdrawBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to take an answer back, or to reject a question."""

    message: MessageName
    """The seq or id of a question, or of a message of its answer."""
    reason: Annotated[str, Meta(min_length=1, max_length=2_000)]
    """What pages show in place of the answer."""
    question: bool | None = None
    """Whether the question goes too. By default it does if `message` names it."""


class BranchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to switch to another branch of a chat. Branches are the alternative versions
    created by editing or regenerating messages.

    Give a message's seq or id in exactly one of these fields:

    - `head`: the chat will end with that message.
    - `before`: the chat will end just before that message.
    - `through`: the chat will follow the newest branch that contains that message.

    If you set `if_seq`, the request succeeds only if the context's newest message has that seq.
    """

    head: MessageName | None = None
    before: MessageName | None = None
    through: MessageName | None = None
    if_version: Version | None = None
    if_seq: Count | None = None


class ClearBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to hide the earlier messages of a chat from the model. `through` is the seq or id
    of the last message to hide, by default the newest."""

    through: MessageName | None = None


class LiveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The heartbeats of the turns that one process is writing."""

    turns: Annotated[list[Progress], msgspec.Meta(min_length=1, max_length=100)]


class StopBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to stop a turn. Without a field, it stops the running turn and the waiting one."""

    turn: MessageId | None = None
    """The id of a question. Only its turn is stopped, so a late request cannot stop the next."""
    seq: Seq | None = None


class ForkBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to copy a context's history into a new context, called a fork."""

    seq: Count | None = None
    """The seq of the last message to copy into the new context. By default, the chat is copied up
    to its current end."""
    id: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """The id of the new context. By default one is generated."""
    prefix: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """A prefix for the new context's generated id, such as `acme:`. For a tenant's API key, it
    defaults to the tenant's prefix."""
    metadata: MetadataObject | None = None
    """Changes to the original's metadata, as a JSON merge patch. The fork keeps all other fields,
    such as its owner. `null` removes a field."""


class PatchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A JSON merge patch (RFC 7396) for the metadata. `null` removes a key."""

    metadata: JsonObject


class UsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A report of how many tokens the LLM provider counted in a window. The node uses it to correct
    its own estimates."""

    usage: JsonObject
    """The `usage` object from the LLM provider's response, or just `{"input_tokens": N}`."""
    used_tokens: Tokens | None = None
    """The store's own token count (`used_tokens`) for the window that was sent to the model, to
    compare with the provider's count. By default the current window's count is used."""


class EntryBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A fact to remember about a user across all of their chats."""

    text: Annotated[str, Meta(max_length=ENTRY_CHARS_MAX)]
    replaces: Annotated[list[Seq], Meta(max_length=100)] = []
    """The ids of the remembered facts that this fact corrects or merges. They are erased."""
    own: bool = False
    """Whether the user has written or confirmed this text. The fact then has no sources, also if it
    replaces or repeats a fact from a chat, so no erasure in a chat takes it."""


class CallUsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The provider's token counts for one model call."""

    usage: JsonObject
    """The `usage` object from the LLM provider's response, with its token counts."""
    model: Annotated[str, Meta(max_length=200)] | None = None
    left_out_tokens: Annotated[int, Meta(ge=0, le=COUNT_MAX)] = 0
    """How many tokens of chat history were not sent in this model call, because the window left
    them out."""


class CompactBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to replace messages in the window, typically with your own summary of them.

    Put the new messages in `replacement`. By default they replace the whole window. To replace only
    some messages, give a range of seqs in `covers`, or the last seq in `through_seq`.

    To recompute the window from the stored history instead, send `rebuild: true`.
    """

    replacement: (
        Annotated[list[msgspec.Raw], Meta(extra_json_schema={"x-items": MESSAGE})] | None
    ) = None
    covers: Annotated[list[Seq], Meta(min_length=2, max_length=2)] | None = None
    """The messages to replace, as [from_seq, to_seq], inclusive."""
    through_seq: Seq | None = None
    replace_system: bool | None = None
    """If true, the system messages in your `replacement` replace those at the start of the window.
    By default, the window keeps its leading system messages, and yours are converted to user
    messages. Cannot be combined with `covers`, which replaces only a range of messages."""
    if_version: Version | None = None
    if_incarnation: Annotated[str, Meta(pattern="^[0-9]{1,19}$")] | None = None
    """Apply the request only if the context's `incarnation` has this value. If a context is
    permanently deleted and its id is reused, the new context has a different `incarnation`, so this
    keeps you from changing it by mistake."""
    rebuild: bool | None = None
    """Discard the current window, and compute a new one from the stored messages."""


class NamedPolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A policy that is saved under a name, so that many contexts can share it. A context selects it
    by setting `policy.ref` to that name. The policy's `instructions` and `tools` apply to contexts
    that have none of their own."""

    strategy: Annotated[str, Meta(min_length=1, max_length=64)]
    config: JsonObject | None = None
    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    target_ratio: Ratio | None = None
    tokenizer: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    default: bool | None = None
    instructions: Instructions | None = None
    tools: Tools | None = None
    retention: Retention | None = None
    recall: Recall | None = None
    owner: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    """The tool that manages the policy, such as the Kubernetes operator. It lets that tool
    recognize its policies, also after a restore. A request without it leaves the policy without an
    owner."""


class PolicyPreviewBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to try a policy on a conversation without changing anything. Give the conversation
    as the id of a stored `context`, or as `messages`. Omitted settings come from that context, or
    from the defaults."""

    context: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    messages: Batch | None = None
    policy: PolicyBody | None = None
    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    target_ratio: Ratio | None = None
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    model_family: ModelFamily | None = None
    instructions: Instructions | UnsetType | None = UNSET
    tools: Tools | UnsetType | None = UNSET
    retention: Retention | UnsetType | None = UNSET
    follow_policy: bool | None = None
    """As in a `PUT` of the context."""
    keep_call_prompt: bool | None = None
    """As the parameter of that `PUT`."""
    include_window: bool | None = None
    """Whether the preview should include two windows for comparison: one built with the current
    settings, and one with the proposed settings."""
    format: Format | None = None
    """The message format of the windows in the preview, such as `openai`. Allowed only if the
    conversation is given as `messages` rather than as a stored context."""


class ErasureBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the contexts to erase: those whose id begins with `prefix` and whose metadata has all
    values of `metadata`. At least one of the two is required."""

    prefix: Prefix = ""
    metadata: Annotated[dict[str, str | int | float | bool], Meta(max_length=32)] = {}
    dry_run: bool = False
    """Only report what would be erased."""
    keep_forks: bool = False
    """Leave the owners' public forks public, if they are not selected themselves. By default they
    become private."""
    keep_usage: bool = False
    """Keep what the user has used in accounts, so that their limits still hold."""
    if_selection: Annotated[str, Meta(max_length=100)] | None = None
    """The `selection` of the same page of a dry run. If other contexts match by now, the response
    is 409, and this request erases nothing."""
    cursor: Cursor | None = None


class BeginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to create a cluster. `cluster_id` is 32 hexadecimal digits, and must be unique to
    this cluster."""

    cluster_id: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]


class BackupBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A report that a backup has finished, with its name and size. Times are Unix milliseconds."""

    name: Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,256}$")]
    started_at_ms: Time
    finished_at_ms: Time
    contexts: Total
    messages: Total
    bytes: Total


class SiteBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Any text that names the place where a cluster runs. An empty site equals no other."""

    site: Site


class ReplaceBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the cluster to replace: one of `copy_of` in `GET /v1/cluster`, by at least the first 8
    characters of its id. With `force`, it is the whole id of a cluster that has since replaced the
    original, or this cluster."""

    cluster_id: Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,256}$")]
    force: bool = False


class ClusterBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the cluster. Omitted fields keep their values. `replication_factor` must be odd.
    `feature_level` turns on a new release's features after an upgrade; it can only increase, and
    every node must support it."""

    replication_factor: Annotated[int, Meta(ge=1, le=9)] | None = None
    feature_level: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    epoch: Epoch = 0


class NodeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to cordon, drain or remove a node. Omitted fields keep their values. A removed node
    can rejoin only as a new node."""

    cordoned: bool | None = None
    draining: bool | None = None
    removed: bool | None = None
    epoch: Epoch = 0


class LearnerBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the node that gets the new replica, by its number."""

    node: NodeNumber
    epoch: Epoch = 0


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to a shard's Raft membership. `promote` lists the ids of the learners that become
    voters, and `remove` the ids of the replicas to remove."""

    promote: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    remove: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    epoch: Epoch = 0


class ClockBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to repair timestamps that a wrong clock has set in the future. `now_ms` is the
    caller's time in Unix milliseconds, and the node refuses the request if its own clock
    disagrees."""

    now_ms: Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class LeaderBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the node that is to lead the shard, by its number."""

    node: NodeNumber
    epoch: Epoch = 0
