"""Windows for agents of LangChain, which run on LangGraph.

agent = create_agent(model, middleware=[ContextStoreWindow(Store(), budget=100_000)])
agent.invoke({"messages": [question]}, {"configurable": {"thread_id": "chat-42"}})

The graph's state decides what the conversation is, and it may change anywhere, while a history only
grows. Invariant: a window is read only from a branch that equals the given messages. Each stored
message has a digest of the conversation up to it, so the head of a branch proves that.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from types import EllipsisType
from typing import Any

from langchain.agents.middleware import (
    AgentMiddleware,
    AgentState,
    ModelRequest,
    ModelResponse,
)
from langchain_core.messages import (  # type: ignore[import-not-found]
    AIMessage,
    BaseMessage,
    ToolMessage,
    convert_to_messages,
    messages_from_dict,
)
from langchain_core.runnables import RunnableConfig  # type: ignore[import-not-found]
from langgraph.config import get_config

from contextstore.core.contexts import new_key
from contextstore.core.errors import Conflict, NotFound
from contextstore.core.messages import JsonObject, encode, is_compressed, json_value
from contextstore.core.responses import Window
from contextstore.frameworks.blanks import ERASED_TEXT
from contextstore.frameworks.langgraph import ContextStoreSaver
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.policies import Policy
from contextstore.store import PAGE, Context, Store

AGAIN = "~again~"
"""Joins the id of a message and a random key. LangChain's ids may repeat; the store's may not."""
DIGEST = "langgraph_digest"
"""The field of a message's metadata with the digest of the conversation up to it."""
ERASED = "erased_digest"
"""The field of a note's `response_metadata` with the digest of the erased message that it replaces.
So the conversation stays on its branch."""
BATCH_BYTES = 2 << 20
"""Size after which a batch ends. With one more message it is within the server's default limit."""
TRIES_MAX = 10
"""Maximum number of attempts while other runs of the thread append."""


class ContextStoreWindow(AgentMiddleware):
    """Gives the model the window of the conversation, where it would get all messages of the
    graph's state.

    The messages are kept in the context with the thread's id. A conversation that does not continue
    it, as after an edit or in a sub-agent, is another branch of that context.

    Args:
        store: The client.
        budget: Maximum size of the window in tokens; by default what `model` takes.
        model: The model that gets the window.
        policy: A strategy or a stored policy, as in `Store.context`.
        metadata: Metadata of each context, such as the user by whom `erase` finds it. A function
            gets the configuration of the run.
        retention: Time without a write after which a context is purged, such as `30d`.
    """

    def __init__(
        self,
        store: Store,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Metadata[RunnableConfig] = None,
        retention: str | EllipsisType | None = ...,
    ) -> None:
        super().__init__()
        self._store = store
        self._open = partial(
            store.context, budget=budget, model=model, policy=policy, retention=retention
        )
        self._metadata = metadata

    def trim(self, messages: Sequence[BaseMessage]) -> list[BaseMessage]:
        """The window of these messages, for a node of your own graph:

            model.invoke(window.trim(state["messages"]))

        It stores the messages that are new. The answer follows at the next call. Raises
        `ValueError` if the run has no `thread_id`."""
        given = convert_to_messages(messages)
        if not given:
            return []
        chat = self._chat()
        for _ in range(TRIES_MAX):
            head, version = _save(chat, given)
            window = chat.window("langchain", explain=True, cache_marks=False)
            if _branch(window)[-1:] != [head]:  # Another run of the thread has moved the head.
                window = chat.window(
                    "langchain", explain=True, at_version=version, cache_marks=False
                )
            if _branch(window)[-1:] == [head]:
                return _messages_in(window, given)
        raise _contended()

    def delete_thread(self, thread_id: str) -> None:
        """Erase the context of a thread for good, and the checkpoints of a `ContextStoreSaver`."""
        ContextStoreSaver(self._store).delete_thread(thread_id)
        self._store.context(str(thread_id)).delete(purge=True)

    def before_agent(self, state: AgentState, runtime: Any) -> dict[str, Any] | None:
        """Put notes in place of the state's erased messages. Tools and other middleware read the
        state, and may send it to a model for a summary."""
        erased = _erased_ids(self._chat())
        notes = [
            _note_for(each)
            for each in state["messages"]
            if each.id in erased and ERASED not in each.response_metadata
        ]
        return {"messages": notes} if notes else None

    async def abefore_agent(self, state: AgentState, runtime: Any) -> dict[str, Any] | None:
        return await asyncio.to_thread(self.before_agent, state, runtime)

    def wrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]
    ) -> ModelResponse:
        return handler(self._with_window(request))

    async def awrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        return await handler(await asyncio.to_thread(self._with_window, request))

    def after_agent(self, state: AgentState, runtime: Any) -> None:
        if state["messages"]:
            _save(self._chat(), state["messages"])

    async def aafter_agent(self, state: AgentState, runtime: Any) -> None:
        await asyncio.to_thread(self.after_agent, state, runtime)

    def _with_window(self, request: ModelRequest) -> ModelRequest:
        return request.override(messages=self.trim(request.messages))

    def _chat(self) -> Context:
        config = get_config()
        thread_id = config.get("configurable", {}).get("thread_id")
        if thread_id is None:
            raise ValueError(
                'ContextStoreWindow needs a thread: run with {"configurable": {"thread_id": id}}.'
            )
        return self._open(str(thread_id), metadata=metadata_for(self._metadata, config) or None)


def _erased_ids(chat: Context) -> set[str]:
    """The graph's ids of the erased messages of the active branch."""
    try:
        ranges = chat.window("langchain", explain=True).explanation
    except NotFound:
        return set()
    ids = set()
    for seq in _seqs(each for each in ranges if each.get("reason") == "erasure"):
        for message in chat.page(after_seq=seq - 1, limit=1, media="reference").messages:
            if message.get("erased") and (id := message.get("id")):
                ids.add(id.partition(AGAIN)[0])
    return ids


def _note_for(message: BaseMessage) -> BaseMessage:
    """A message without its content. Calls and results still match."""
    blank: JsonObject = {"content": ERASED_TEXT, "additional_kwargs": {}}
    blank["response_metadata"] = {ERASED: _digest(_json_of(message)["data"])}
    if isinstance(message, AIMessage):
        calls = [{**call, "args": {}} for call in message.tool_calls]
        blank |= {"tool_calls": calls, "invalid_tool_calls": []}
    elif isinstance(message, ToolMessage):
        blank["artifact"] = None
    return message.model_copy(update=blank)


def _save(chat: Context, messages: Sequence[BaseMessage]) -> tuple[int, int]:
    """Make these messages the active branch, and append those that are new. Returns the seq of the
    last one, and the version of the window after it."""
    stored = _stored(messages)
    lengths = {each["data"]["metadata"][DIGEST]: count for count, each in enumerate(stored, 1)}
    head, length, erased = _longest_prefix(chat, lengths)
    # The graph's copy of an erased message must not be stored again. An edit needs a new id.
    while length < len(stored) and (seq := erased.get((head, stored[length]["data"]["id"]))):
        head, length = seq, length + 1
    if length == len(stored):
        return head, chat.switch_branch(head=head).version
    for batch in _batches(stored[length:], {id for _, id in erased}):
        if isinstance(batch, str):  # An earlier message has changed, so its tombstone is copied.
            tombstone = {"id": f"{batch}{AGAIN}{new_key()}", "parts": [], "erased": True}
            appended = chat.append({**tombstone, "role": "user"}, parent=head)
            head = appended.seq
            continue
        try:
            appended = chat.append(batch, format="langchain", parent=head)
        except Conflict as error:
            if error.code != "idempotency_conflict":
                raise
            # LangGraph keeps the id of an edited message, and those of the messages after it.
            appended = chat.append([*map(_with_new_id, batch)], format="langchain", parent=head)
        head = appended.seq
    return head, appended.version


def _stored(messages: Sequence[BaseMessage]) -> list[JsonObject]:
    """The messages as they are appended, each with its digest."""
    stored, ids, digest = [], set(), blake2b(digest_size=16)
    for message in messages:
        value = _json_of(message)
        data = value["data"]
        # The server takes a repeated id for a retry. Only some reducers prevent one.
        if data["id"] in ids:
            data["id"] = None
        ids.add(data["id"])
        digest.update((message.response_metadata.get(ERASED) or _digest(data)).encode())
        data["metadata"] = {**(data.get("metadata") or {}), DIGEST: digest.hexdigest()}
        stored.append(value)
    return stored


def _json_of(message: BaseMessage) -> JsonObject:
    value: JsonObject = json_value(message)
    value["data"].pop("artifact", None)  # It may be any object, and no model gets it.
    return value


def _digest(data: JsonObject) -> str:
    text = json.dumps(json.loads(encode(data)), sort_keys=True)
    return blake2b(text.encode(), digest_size=16).hexdigest()


def _with_new_id(message: JsonObject) -> JsonObject:
    id = message["data"]["id"]
    return {**message, "data": {**message["data"], "id": id and f"{id}{AGAIN}{new_key()}"}}


def _longest_prefix(
    chat: Context, lengths: Mapping[str, int]
) -> tuple[int, int, dict[tuple[int, str], int]]:
    """The seq at which the longest stored beginning of a conversation ends, its length, and the
    seqs of newer tombstones by their parent and id. `lengths` has those of all beginnings, by their
    digests. A message is newer than its parent, so the newest match is the longest."""
    before, limit = None, 1
    erased: dict[tuple[int, str], int] = {}
    while True:
        page = chat.page(before_seq=before, limit=limit, branch="all", media="reference")
        for message in reversed(page.messages):
            seq = message["seq"]
            if length := lengths.get(message["metadata"].get(DIGEST)):
                return seq, length, erased
            if message.get("erased") and (id := message.get("id")):
                erased.setdefault((message.get("parent", seq - 1), id.partition(AGAIN)[0]), seq)
        if page.previous is None:
            return 0, 0, erased
        before, limit = page.previous, min(16 * limit, PAGE)


def _batches(
    messages: Sequence[JsonObject], erased_ids: Container[str]
) -> Iterator[list[JsonObject] | str]:
    """Batches to append, and between them the ids of the erased messages."""
    batch: list[JsonObject] = []
    size = 0
    for message in messages:
        is_erased = message["data"]["id"] in erased_ids
        if batch and (is_erased or len(batch) == PAGE or size > BATCH_BYTES):
            yield batch
            batch, size = [], 0
        if is_erased:
            yield message["data"]["id"]
        else:
            batch.append(message)
            size += len(encode(message))
    if batch:
        yield batch


def _branch(window: Window) -> list[int]:
    """The seqs of the branch of a window with an explanation."""
    return _seqs(each for each in window.explanation if each["state"] != "other_branch")


def _seqs(ranges: Iterable[JsonObject]) -> list[int]:
    return [seq for each in ranges for seq in range(each["from_seq"], each["to_seq"] + 1)]


def _messages_in(window: Window, given: Sequence[BaseMessage]) -> list[BaseMessage]:
    """The graph's own objects, if the window only leaves some out. Otherwise the server's, which
    have instructions, summaries, markers for missing results, only the reasoning that is still
    valid, and the shape that the context's model takes."""
    if "instructions_tokens" in window.body or ("model" in window.body and window.omitted):
        return window_messages(window)
    if any(
        {"identifiers", "notes"} & set(each) or is_compressed(each) for each in window.explanation
    ):
        return window_messages(window)
    states = {each["state"] for each in window.explanation} - {"other_branch"}
    is_whole = states <= {"here", "blank"}
    here = set(_seqs(each for each in window.explanation if each["state"] == "here"))
    # A copied tombstone is blank in the store, but not in the graph.
    kept = [
        each
        for seq, each in zip(_branch(window), given, strict=True)
        if seq in here or (is_whole and _is_blank(each))
    ]
    answers = [message for message in kept if isinstance(message, AIMessage)]
    calls = [
        call["id"] for each in answers for call in (*each.tool_calls, *each.invalid_tool_calls)
    ]
    results = [message.tool_call_id for message in kept if isinstance(message, ToolMessage)]
    is_cut = states <= {"here", "blank", "evicted"} and not any(map(_has_reasoning, answers))
    if (is_whole or is_cut) and Counter(calls) == Counter(results):
        return kept
    return window_messages(window)


def window_messages(window: Window) -> list[BaseMessage]:
    """The messages of a window in the format `langchain`, with the ids that the app gave them."""
    messages = list(messages_from_dict(window.messages))
    for message in messages:
        message.id = message.id and message.id.partition(AGAIN)[0]
    return messages


def _is_blank(message: BaseMessage) -> bool:
    if isinstance(message, AIMessage) and (message.tool_calls or message.invalid_tool_calls):
        return False
    return not message.text.strip() and all(
        block["type"] == "text" for block in message.content_blocks
    )


def _has_reasoning(message: AIMessage) -> bool:
    return any(block["type"] in ("reasoning", "non_standard") for block in message.content_blocks)


def _contended() -> Conflict:
    return Conflict("Other runs keep changing this thread. Run it again when they have ended.")
