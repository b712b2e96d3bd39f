"""Stores the sessions of the OpenAI Agents SDK in Context Store.

    session = ContextStoreSession("chat-42", AsyncStore(), budget=100_000)
    config = RunConfig(call_model_input_filter=session.fit)
    await Runner.run(agent, "Where is my order?", session=session, run_config=config)

The SDK calls each entry of a conversation an item: a message, a tool call, a tool result or a piece
of reasoning.
"""

import json
import re
from base64 import b64decode
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from types import EllipsisType
from typing import Any
from weakref import WeakKeyDictionary

from agents import (
    Agent,
    AgentOutputSchema,
    AgentOutputSchemaBase,
    FunctionTool,
    Handoff,
    RunContextWrapper,
    SessionSettings,
    get_conversation_history_wrappers,
    handoff,
)
from agents.models import get_default_model
from agents.run import CallModelData, ModelInputData
from agents.tool import DEFAULT_APPROVAL_REJECTION_MESSAGE

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.contexts import new_key
from contextstore.core.errors import Conflict, Deleted, NotFound
from contextstore.core.keywords import checked_keywords
from contextstore.core.label_syntax import CLOSING, OPENING
from contextstore.core.messages import is_compressed, is_list, is_recalled, with_usage
from contextstore.core.responses import Window
from contextstore.frameworks.blanks import blank_seqs, with_notes
from contextstore.frameworks.foreign import has_label
from contextstore.frameworks.labels import escaped_text, labelled_by_seq
from contextstore.frameworks.model_calls import (
    AsyncCalledContext,
    function_definition,
    needs_claude_breakpoints,
    stale_seqs,
)
from contextstore.frameworks.text_files import has_file_in_text
from contextstore.policies import Policy

FORMAT = "openai-responses"
PAGE = 500
NO_ID = "__fake_id__"
"""The dummy id that the Agents SDK gives to model output from any API other than OpenAI's Responses
API."""
AGAIN = "~again~"
"""The separator between a message's original id and a random suffix. The Agents SDK can repeat an
id, so the suffix keeps the stored ids unique."""
PLAIN_MEMBERS = ("type", "role", "content", "phase")
"""The fields to keep when returning a message such as `{"role": "user", "content": "Hi"}` to the
Agents SDK. The SDK's converter for Chat Completions rejects any others."""
BREAKPOINT = "prompt_cache_breakpoint"
"""The field of a content block that asks the provider to cache the prompt up to that block. We use
it even for Claude, because the Agents SDK drops other caching fields. LiteLLM translates it for
Claude."""
DENIED, FROM_USER = {"denied": True}, {"written_by": "user"}
"""Message metadata that helps compaction decide what to keep.

`DENIED` marks the result of a tool call that the user refused. `FROM_USER` marks an `assistant`
message that contains the user's words, as when one agent hands a transcript to another.
"""

type Run = RunContextWrapper[Any] | None
"""The type of the `wrapper` argument, in which the Agents SDK passes the current run's state to a
session.

The SDK passes it only if all four of `get_items`, `add_items`, `pop_item` and `clear_session`
accept it, so keep it even where it is unused.
"""


class ContextStoreSession:
    """An OpenAI Agents SDK session that stores a whole chat as a context, and gives the agent only
    the window.

    The window fits the token budget, and keeps each tool call with its result. If you set a `limit`
    in `session_settings`, the agent gets that many of the newest messages instead.

    Args:
        session_id: The id of the context.
        store: The client.
        budget: Maximum size of the window in tokens. The default depends on the model.
        model: The model that gets the window. The default is the agent's model, so set this if
            your `RunConfig` overrides it.
        policy: The policy for the window, as in `Store.context`.
        metadata: Metadata for the context, such as `{"user": "42"}`, by which `Store.erase` can
            find it.
        retention: How long the context is kept after its last write, such as `30d`.
        session_settings: The same settings that the SDK's built-in sessions take.
    """

    session_settings: SessionSettings | None

    @checked_keywords
    def __init__(
        self,
        session_id: str,
        store: AsyncStore,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Mapping[str, Any] | None = None,
        retention: str | EllipsisType | None = ...,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        self.session_id = session_id
        self.session_settings = SessionSettings().resolve(session_settings)
        self._context = AsyncCalledContext(
            store,
            session_id,
            budget=budget,
            model=model,
            policy=policy,
            metadata=metadata,
            retention=retention,
        )
        self._chat = self._context.plain
        self._model = model
        self._window: Window | None = None
        """The window that was most recently sent to the model, or None before the first model
        call."""
        self._requests_seen: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """How many model requests this session has already seen from each agent run, so that it
        stores only the token usage of new ones."""

    async def get_items(self, limit: int | None = None, *, wrapper: Run = None) -> list[Any]:
        """Return the window's messages in the Agents SDK's format.

        With a `limit`, return that many of the chat's newest items (such as messages, tool calls
        and results) instead, oldest first. A negative limit is treated as no limit, as in the SDK's
        `SQLiteSession`.
        """
        if wrapper is not None and wrapper not in self._requests_seen:
            self._new_usage(wrapper)
        if limit is None and self.session_settings is not None:
            limit = self.session_settings.limit
        try:
            if limit is None or limit < 0:
                chat = await self._context.latest()
                return await self._shown(chat, await chat.window("parts", explain=True))
        except NotFound:
            return []
        items: list[Any] = []
        before = None
        while len(items) < limit:
            size = min(limit - len(items), PAGE)
            page = await self._chat.page(
                before_seq=before, limit=size, branch="visible", format=FORMAT
            )
            items[:0] = map(_for_the_sdk, page.messages)
            if (before := page.previous) is None:
                break
        return items[-limit:]

    async def add_items(self, items: list[Any], *, wrapper: Run = None) -> None:
        """Append messages, tool calls and results to the chat in one atomic write. An item with an
        id that is already stored is appended again, not skipped as a retry.

        `wrapper` is the state of the current agent run, which the Agents SDK passes in.
        """
        if not items:
            return
        chat, window = await self._context.latest(), None
        items = await self._marked(items, wrapper)
        answers = [at for at, item in enumerate(items) if not _is_input(item)]
        if (usage := self._new_usage(wrapper)) and answers:
            items[answers[-1]], window = with_usage(items[answers[-1]], usage), self._window
        ids = [item.get("id") for item in items]
        taken = {NO_ID, *(id for index, id in enumerate(ids) if id and id in ids[:index])}
        while True:
            # The store treats an append with known ids as a retry. The only sign of that is a seq
            # that has not advanced.
            new = {id for id in ids if id} - taken
            last_seq = (await self._chat.page(limit=1)).last_seq if new else 0
            stored = [
                {**item, "id": f"{id}{AGAIN}{new_key()}"} if id in taken else item
                for id, item in zip(ids, items, strict=True)
            ]
            try:
                if (await chat.append(stored, format=FORMAT, window=window)).seq > last_seq:
                    return
            except Conflict as error:
                if error.code != "idempotency_conflict" or not new:
                    raise
            taken |= new

    async def pop_item(self, *, wrapper: Run = None) -> Any | None:
        """Remove and return the conversation's newest item, such as a message or a tool result, or
        return None if there is none.

        The agent no longer sees the item, but it remains in the stored history on a separate
        branch. Concurrent callers never get the same item.
        """
        while True:
            try:
                info = await self._chat.info()
                if not info.head_seq:
                    return None
                items = await self._items([info.head_seq])
                await self._chat.switch_branch(before=info.head_seq, if_version=info.version)
            except NotFound:
                return None
            except Deleted:
                raise
            except Conflict:
                continue  # Another writer was faster.
            if items:  # An erased message has none.
                return items[-1]

    async def clear_session(self, *, wrapper: Run = None) -> None:
        """Erase the conversation for good."""
        await self._chat.delete(purge=True)
        self._window = None

    async def fit(self, call: CallModelData[Any]) -> ModelInputData:
        """Trim the input of a model call to the window. Install this with
        `RunConfig(call_model_input_filter=session.fit)`.

        Without it a long run can exceed the token budget, because the SDK reads the session only
        once and then keeps adding tool calls and results. This filter also counts the agent's
        instructions and tools, and adds prompt cache breakpoints for Claude.

        Messages that your app has removed from the input, for example in a handoff filter, stay
        removed.
        """
        model, instructions = _model_name(call.agent.model), call.model_data.instructions
        chat = self._context.for_call(model, instructions or "", await _tools(call))
        try:
            self._window = window = await chat.window("parts", explain=True)
        except NotFound:
            return call.model_data
        items = await self._in_window(chat, window, call.model_data.input)
        seqs = stale_seqs(window)
        stale = [
            _thinking(part)
            for message in window.messages
            if message["seq"] in seqs
            for part in message["parts"]
        ]
        items = [item for item in items if not (_thinking(item) and _thinking(item) in stale)]
        fitted = ModelInputData(input=items, instructions=instructions)
        uses_litellm = any(name.startswith("litellm/") for name in (model, self._model or ""))
        if uses_litellm and needs_claude_breakpoints(window):
            return _with_breakpoints(fitted)
        return fitted

    async def _marked(self, items: list[Any], run: Run) -> list[Any]:
        """Return the Agents SDK's `items`, with hints for compaction added as metadata.

        Two kinds of item get a hint: the result of a tool call that the user refused, and a chat
        transcript handed over by another agent.
        """
        calls = _calls_in(items)
        outputs = (item for item in items if "output" in item and "call_id" in item)
        if run is not None and any(item["call_id"] not in calls for item in outputs):
            # The calls were stored before the run stopped to ask for approval.
            calls = _calls_in(await self.get_items(PAGE)) | calls
        marked = []
        for item in items:
            if _is_nested_history(item):
                item = {"metadata": FROM_USER, **item}
            elif "output" in item and _is_rejection(item, calls.get(item.get("call_id"), {}), run):
                item = {"metadata": DENIED, **item}
            marked.append(item)
        return marked

    def _new_usage(self, run: Run) -> Any:
        """Return the token usage of the first model request that `run` has made since the previous
        call to this method, or None if there is none."""
        if run is None:
            return None
        requests = run.usage.request_usage_entries
        new = requests[self._requests_seen.get(run, len(requests)) :]
        self._requests_seen[run] = len(requests)
        # Any further requests came from other agents that ran as tools.
        return new[0] if new else None

    async def _in_window(self, chat: AsyncContext, window: Window, given: list[Any]) -> list[Any]:
        """Apply the server's compaction to `given`, the messages that the Agents SDK is about to
        send to the model.

        Returns those messages, dropped, shortened or summarized to match `window`.
        """
        is_changed = any(_is_rewritten(each) or is_compressed(each) for each in window.explanation)
        has_labels = any(map(has_label, window.messages))
        if not (is_changed or has_labels or any(map(has_file_in_text, window.messages))):
            return given
        items = await self._shown(chat, window)
        if has_labels:
            given = await self._with_labels(given, window, items)
        known = {_key(item): item for item in given}
        summaries = {_key(each) for _, each in _summaries(window)}
        keys = [_key(item) for item in items]
        if keys and all(key in known or key in summaries for key in keys):
            saved = max((at for at, item in enumerate(given) if _key(item) == keys[-1]), default=-1)
            unsaved = given[saved + 1 :] if saved >= 0 else []
            return [
                _merged(known[key], item) if "call_id" in item else item
                for key, item in zip(keys, items, strict=True)
            ] + unsaved
        return list(_kept(given, items))

    async def _with_labels(self, given: list[Any], window: Window, items: list[Any]) -> list[Any]:
        """Replace each user message in `given` by its labelled form among the window's `items`. The
        SDK adds a run's input after it has read the session, so that has no label yet."""
        said = ((_key(item)[1], item) for item in items if item.get("role") == "user")
        labelled = labelled_by_seq(window, said)
        originals = await self._by_seq(labelled)
        seqs: defaultdict[Any, list[int]] = defaultdict(list)
        for seq, item in labelled.items():
            for form in item, *originals[seq]:
                seqs[_key(form)].append(seq)

        # Each stored message counts once, because an input may repeat or imitate it.
        found, unsaved_start = list(given), 0
        for position, item in enumerate(given):
            if stored_seq := next((seq for seq in seqs[_key(item)] if seq in labelled), 0):
                found[position], unsaved_start = labelled.pop(stored_seq), position + 1
        # A streamed run stores its input and its newest results only after this filter.
        return [*found[:unsaved_start], *map(_labelled_unsaved, found[unsaved_start:])]

    async def _shown(self, chat: AsyncContext, window: Window) -> list[Any]:
        """Convert a window to a list of messages in the Agents SDK's format. The window must be
        read with `explain=True`."""
        needs_node = any(has_label(each) or has_file_in_text(each) for each in window.messages)
        if needs_node or not _are_originals(window):
            if not needs_node and _suits_a_chat_model(window):
                originals = await self._by_seq(
                    each["seq"] for each in window.messages if each["seq"]
                )
                return list(_restored(window, originals))
            converted = (await chat.window(FORMAT, cache_marks=False)).messages
            return [_for_the_sdk(item) for item in converted]
        # The SDK has its own rules for blank items, such as a result without a call.
        seqs = {each["seq"] for each in window.messages if each["seq"]} | set(blank_seqs(window))
        items: list[Any] = []
        for before, summary in _summaries(window):
            earlier = {seq for seq in seqs if seq <= before}
            items += [*await self._items(earlier), summary]
            seqs -= earlier
        return items + await self._items(seqs)

    async def _items(self, seqs: Iterable[int]) -> list[Any]:
        """Fetch the messages with these seqs from the chat's history, in the Agents SDK's format.
        They are complete, even if the window has shortened them."""
        return [item for items in (await self._by_seq(seqs)).values() for item in items]

    async def _by_seq(self, seqs: Iterable[int]) -> dict[int, list[Any]]:
        """Fetch the stored messages with these seqs, as `{seq: items}` in the Agents SDK's format.
        One stored message can become several items."""
        items: defaultdict[int, list[Any]] = defaultdict(list)
        wanted = sorted(set(seqs))
        while wanted:
            first = wanted[0]
            near = {seq for seq in wanted[:PAGE] if seq < first + PAGE}
            limit = max(near) - first + 1
            page = await self._chat.page(after_seq=first - 1, limit=limit, format=FORMAT)
            for item, seq in zip(page.messages, page.seqs, strict=True):
                if seq in near:
                    items[seq].append(_for_the_sdk(item))
            del wanted[: len(near)]
        return items


def _model_name(model: Any) -> str:
    if model is None or isinstance(model, str):
        return str(model or get_default_model())
    name = str(getattr(model, "model", type(model).__name__))
    is_litellm = any(base.__name__ == "LitellmModel" for base in type(model).__mro__)
    return f"litellm/{name}" if is_litellm else name


async def _tools(call: CallModelData[Any]) -> list[Any]:
    """Return an agent's tools, handoffs and output schema as tool definitions, so that they count
    against the token budget. Provider-hosted tools are left out, because their configuration may
    contain credentials."""
    agent: Agent[Any] = call.agent
    tools = {
        tool.qualified_name: (tool.description, tool.params_json_schema)
        for tool in await agent.get_all_tools(RunContextWrapper(call.context))
        if isinstance(tool, FunctionTool) and not tool.defer_loading
    }
    for each in agent.handoffs:
        target = each if isinstance(each, Handoff) else handoff(each)
        tools[target.tool_name] = target.tool_description, target.input_json_schema
    if (output := agent.output_type) not in (None, str):
        output = output if isinstance(output, AgentOutputSchemaBase) else AgentOutputSchema(output)
        if not output.is_plain_text():
            tools["output_schema"] = "", output.json_schema()
    return [function_definition(name, *fields) for name, fields in tools.items()]


def _calls_in(items: list[Any]) -> dict[str, Any]:
    return {item["call_id"]: item for item in items if "call_id" in item and not _is_input(item)}


def _is_nested_history(item: Mapping[str, Any]) -> bool:
    """Whether a message is a handoff transcript. With the SDK's `nest_handoff_history` option, one
    agent passes the conversation to the next as text inside a single assistant message."""
    if item.get("role") != "assistant" or item.get("id"):
        return False
    start, end = get_conversation_history_wrappers()
    text = "".join(block.get("text", "") for block in _input_blocks(item))
    return f"\n{start}\n" in text and text.endswith(end)


def _is_rejection(result: Mapping[str, Any], call: Mapping[str, Any], run: Run) -> bool:
    """Whether the tool result `result` says that a person refused to approve the tool call
    `call`."""
    if run is None or "name" not in call:
        return bool(result.get("output") == DEFAULT_APPROVAL_REJECTION_MESSAGE)
    namespace = call.get("namespace")
    reason = run.get_rejection_message(call["name"], call["call_id"], tool_namespace=namespace)
    return bool(result.get("output") == (reason or DEFAULT_APPROVAL_REJECTION_MESSAGE))


def _thinking(item: Mapping[str, Any]) -> Any:
    """Return the Claude thinking blocks that the Agents SDK has attached to a message, or None if
    it has none."""
    return (item.get("provider_data") or {}).get("thinking_blocks")


def _is_input(item: Mapping[str, Any]) -> bool:
    """Whether a message comes from the user, the app or a tool, rather than from the model."""
    is_result = str(item.get("type")).endswith("_output")
    return is_result or item.get("role") not in (None, "assistant")


def _with_breakpoints(fitted: ModelInputData) -> ModelInputData:
    """Return a model call's input with prompt cache breakpoints added for Claude, unless it already
    has some."""
    items = list(fitted.input)
    if any(BREAKPOINT in block for item in items for block in _input_blocks(item)):
        return fitted
    positions = []
    if fitted.instructions:  # Only an item can have a breakpoint.
        items.insert(0, {"role": "system", "content": fitted.instructions})
        positions.append(0)
    is_input = [*map(_is_input, items), False]
    # Mark the end of the previous request as well as the end of this one. Claude looks only 20
    # blocks back for a cached prefix, and parallel tool calls can add more than that.
    positions += [at for at in range(len(items)) if is_input[at] and not is_input[at + 1]][-2:]
    for at in positions:
        if blocks := _input_blocks(items[at]):
            blocks = [*blocks[:-1], {**blocks[-1], BREAKPOINT: {"mode": "explicit"}}]
            items[at] = {**items[at], "output" if "output" in items[at] else "content": blocks}
    return ModelInputData(input=items, instructions=None)


def _input_blocks(item: Mapping[str, Any]) -> list[Any]:
    content = item.get("output") or item.get("content")
    if content and isinstance(content, str):
        return [{"type": "input_text", "text": content}]
    return content if isinstance(content, list) else []


_CHANGED = ("shortened", "cleared", "partial", "skipped")


def _is_rewritten(explained: Mapping[str, Any]) -> bool:
    """Whether an entry of `Window.explanation` describes messages that the model no longer gets in
    full, for example because they were dropped, shortened or erased."""
    return _is_erasure(explained) or explained["state"] not in (
        "here",
        "blank",
        "replaced",
        "other_branch",
    )


def _is_erasure(explained: Mapping[str, Any]) -> bool:
    return explained.get("reason") == "erasure"


def _are_originals(window: Window) -> bool:
    """Return whether a window's messages can go to the model just as the Agents SDK wrote them.

    If not, the server must convert the window to OpenAI's format. That is a last resort, because it
    loses provider-specific data.
    """
    if any(each["state"] in _CHANGED or _is_erasure(each) for each in window.explanation):
        return False
    if len(with_notes(window)) > len(window.messages):  # A question is hidden.
        return False
    if _splits_a_response(window) or any(map(is_compressed, window.explanation)):
        return False
    return all(
        message.get("source", {}).get("format") == FORMAT
        if message["seq"] is not None
        else message["metadata"].get("marker") or _is_text(message)
        for message in window.messages
    )


def _splits_a_response(window: Window) -> bool:
    """Whether the window may have separated a model's reasoning from the answer or tool call that
    followed it. OpenAI's Responses API rejects either one without the other."""
    is_reasoning = {
        message["seq"]: message["parts"][0]["type"] == "reasoning"
        for message in window.messages
        if message["role"] == "assistant" and not message.get("id", NO_ID).startswith(NO_ID)
    }
    branch = [each for each in window.explanation if each["state"] != "other_branch"]
    return any(
        (_is_rewritten(after) and is_reasoning.get(before["to_seq"]))
        or (_is_rewritten(before) and is_reasoning.get(after["from_seq"]) is False)
        for before, after in pairwise(branch)
    )


def _is_text(message: Mapping[str, Any]) -> bool:
    return all(part["type"] == "text" for part in message["parts"])


def _summaries(window: Window) -> list[tuple[int, dict[str, str]]]:
    """Return the messages that Context Store generated for a window, such as summaries, as `(seq of
    the preceding chat message, generated message)` pairs."""
    found, seq = [], 0
    for message in window.messages:
        seq = max(seq, message["seq"] or 0)
        is_own = message.get("covers") or is_recalled(message) or is_list(message)
        if is_own and _is_text(message):
            text = "\n\n".join(part["text"] for part in message["parts"])
            found.append((seq, {"role": message["role"], "content": text}))
    return found


def _changed_seqs(window: Window) -> set[int]:
    """Return the seqs of the messages whose content the window has cut or rewritten to save
    tokens."""
    return {
        seq
        for each in window.explanation
        if each["state"] in _CHANGED or is_compressed(each)
        for seq in range(each["from_seq"], each["to_seq"] + 1)
    }


def _suits_a_chat_model(window: Window) -> bool:
    """Return whether to convert this window to the Agents SDK's format locally, instead of on the
    server.

    The server's conversion keeps a model's reasoning only if it came from OpenAI's Responses API.
    For other APIs, the client therefore converts the window when it can.
    """
    changed = _changed_seqs(window)
    newest_id = ""
    for message in window.messages:
        is_item = message.get("source", {}).get("format") == FORMAT
        if is_item and message["role"] == "assistant":
            newest_id = message.get("id") or newest_id
        is_added = message["seq"] is None and not message["metadata"].get("marker")
        # `_restored` cannot convert these messages.
        if (is_added and not _is_text(message)) or (message["seq"] in changed and not is_item):
            return False
    return newest_id.startswith(NO_ID)


def _restored(window: Window, originals: dict[int, list[Any]]) -> Iterator[Any]:
    """Yield a window's messages in the Agents SDK's format.

    `originals` maps each seq to the SDK items that were stored as that message. They are reused if
    the window has not changed the message, which preserves provider-specific data such as
    reasoning.
    """
    changed = _changed_seqs(window)
    # The SDK drops reasoning that follows another answer, so erased questions need placeholders.
    for message in with_notes(window):
        items, parts = originals.pop(message["seq"], []), message["parts"]
        if message["seq"] and message["seq"] not in changed:
            yield from items
        elif parts and parts[0]["type"] == "tool_result":
            yield from map(_result_item, parts)
        elif parts and parts[0]["type"] == "tool_call":
            yield {**items[0], "arguments": json.dumps(parts[0]["input"], ensure_ascii=False)}
        elif parts and parts[0]["type"] != "reasoning":  # Its signature is for the whole text.
            yield _message_item(items[0] if items else {"role": message["role"]}, parts)


def _result_item(part: Mapping[str, Any]) -> dict[str, Any]:
    output = part["output"]
    output = _blocks(output, "input_text") if isinstance(output, list) else output
    return {"type": "function_call_output", "call_id": part["tool_call_id"], "output": output}


def _message_item(item: dict[str, Any], parts: list[Any]) -> dict[str, Any]:
    if not isinstance(item.get("content"), list):
        return {**item, "content": "\n\n".join(part["text"] for part in parts)}
    text_type = "output_text" if item["role"] == "assistant" else "input_text"
    return {**item, "content": _blocks(parts, text_type)}


def _blocks(parts: list[Any], text_type: str) -> list[Any]:
    return [{**part, "type": text_type} if part["type"] == "text" else part for part in parts]


def _for_the_sdk(item: dict[str, Any]) -> dict[str, Any]:
    """Prepare a stored message for handing back to the Agents SDK. This strips extra fields, and
    any suffix that was added to make its id unique."""
    if item.get("metadata") in (DENIED, FROM_USER):
        item = {name: value for name, value in item.items() if name != "metadata"}
    if item.get("role") == "assistant":
        is_simple = isinstance(item.get("content"), str)
    else:
        is_simple = "role" in item and "type" not in item
    if is_simple:
        return {name: value for name, value in item.items() if name in PLAIN_MEMBERS}
    id = item.get("id")
    return {**item, "id": id.partition(AGAIN)[0]} if isinstance(id, str) else item


def _key(item: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return a key for comparing messages, tool calls and tool results. It is used to recognize an
    item from the Agents SDK among the items of a window."""
    if "role" not in item:
        return item.get("type"), item.get("call_id") or item.get("id"), str(item.get("summary"))
    content = item.get("content") or ""
    if not isinstance(content, str):
        content = "\n\n".join(block["text"] for block in content if block.get("text"))
    return item["role"], content


def _labelled_unsaved(item: dict[str, Any]) -> dict[str, Any]:
    """Return an item that is not stored yet as a window with labels would have it. The SDK's input
    names no sender, so it is the owner's."""
    if item.get("type") in ("function_call_output", "custom_tool_call_output"):
        return {**item, "output": _escaped(item["output"])}
    if item.get("role") != "user":
        return item
    opening, content = OPENING.format("user"), _escaped(item["content"])
    if isinstance(content, str):
        return {**item, "content": opening + content + CLOSING}
    first, last = ({"type": "input_text", "text": each.strip()} for each in (opening, CLOSING))
    return {**item, "content": [first, *content, last]}


def _escaped(content: str | list[Any]) -> str | list[Any]:
    """Escape the texts of a message or a result as one, because a model sees no border between
    them."""
    if isinstance(content, str):
        return escaped_text(content)
    content = [*map(_opened, content)]
    text = "".join(block.get("text", "") for block in content)
    if (escaped := escaped_text(text)) == text:
        return content
    files = [block for block in content if "text" not in block]
    return [{"type": "input_text", "text": escaped}, *files]


def _opened(block: dict[str, Any]) -> dict[str, Any]:
    """Replace a text file by its text, if that has to be escaped."""
    try:
        text = b64decode((block.get("file_data") or "").rpartition(",")[2]).decode()
    except ValueError:
        return block
    if text.startswith("%PDF") or escaped_text(text) == text:
        return block
    name = block.get("filename")
    return {"type": "input_text", "text": f"{name}:\n{text}" if name else text}


def _kept(given: list[Any], items: list[Any]) -> Iterator[Any]:
    """Yield those of the SDK's input messages (`given`) that are still in the window (`items`).

    A message without any id is kept too. The app may have added it just for this model call, in
    which case the store has never seen it.
    """
    shown = {_key(item): item for item in items}
    ids = {item.get("id") for item in items}
    for item in given:
        found = shown.get(_key(item))
        if "call_id" in item:
            yield from [_merged(item, found)] if found else []
        elif not found and _is_nested_history(item):
            yield _nested_in_window(item, shown)
        elif not item.get("id") or (found and item["id"] in ids):
            yield item
        elif found and not found.get("id"):
            yield found


def _nested_in_window(nested: dict[str, Any], shown: Mapping[Any, Any]) -> dict[str, Any]:
    """Shorten the transcript that one agent hands over to the next, by removing the tool calls and
    results that have left the window.

    `nested` is the message that contains the transcript. `shown` holds the items that are still in
    the window.
    """

    def in_window(line: re.Match[str]) -> str:
        try:
            record = json.loads(line[2])
        except ValueError:  # The app's own mapper may write anything.
            return line[0]
        if "call_id" not in record:
            return line[0]
        if (found := shown.get(_key(record))) is None:
            return ""
        return f"{line[1]}{json.dumps(_merged(record, found), ensure_ascii=False)}\n"

    # The SDK stores the original items, not the transcript, so the server cannot trim it.
    text = "".join(block.get("text", "") for block in _input_blocks(nested))
    return {**nested, "content": re.sub(r"(?m)^(\d+\. )(\{.*})\n", in_window, text)}


def _merged(own: dict[str, Any], shown: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the window's shortening to a tool call or tool result, and return the modified copy.

    `own` is the Agents SDK's original, and `shown` is the same item as it appears in the window.
    """
    if own.get("id", NO_ID) != NO_ID and "id" not in shown:
        return dict(shown)  # Its reasoning has left the window, so OpenAI would reject the id.
    return {**own, **{name: shown[name] for name in ("output", "arguments") if name in shown}}
