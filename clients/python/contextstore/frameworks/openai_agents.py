"""A session of the OpenAI Agents SDK.

session = ContextStoreSession("chat-42", AsyncStore(), budget=100_000)
config = RunConfig(call_model_input_filter=session.fit)
await Runner.run(agent, "Where is my order?", session=session, run_config=config)
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from types import EllipsisType
from typing import Any

from agents import SessionSettings
from agents.run import CallModelData, ModelInputData

from contextstore.async_store import AsyncStore
from contextstore.core.contexts import new_key
from contextstore.core.errors import Conflict, Deleted, NotFound
from contextstore.core.messages import is_compressed, is_list, is_recalled
from contextstore.core.responses import Window
from contextstore.frameworks.blanks import ERASED_TEXT, blank_seqs, with_notes
from contextstore.policies import Policy

FORMAT = "openai-responses"
PAGE = 500
NO_ID = "__fake_id__"
"""The id that the SDK gives all items of models other than OpenAI's Responses."""
AGAIN = "~again~"
"""Joins the id of an item and a random key. Ids of items may repeat; those of messages may not."""
PLAIN_MEMBERS = ("type", "role", "content", "phase")
"""The SDK's converter for Chat Completions refuses a simple message with any other member."""


class ContextStoreSession:
    """One conversation. An agent gets its window, which fits the budget and keeps each tool call
    with its result.

    With a `limit`, also in `session_settings`, it gets the newest items instead. What `pop_item`
    removes is gone for the agent, but stays in the history, on another branch.

    Args:
        session_id: The id of the context.
        store: The client.
        budget: Maximum size of the window in tokens; by default what `model` takes.
        model: The model that gets the window.
        policy: A strategy or a stored policy, as in `Store.context`.
        metadata: Metadata of the context, such as the user by whom `erase` finds it.
        retention: Time without a write after which a context is purged, such as `30d`.
        session_settings: Those of the SDK's own sessions.
    """

    session_settings: SessionSettings | None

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
        self._chat = store.context(
            session_id,
            budget=budget,
            model=model,
            policy=policy,
            metadata=metadata,
            retention=retention,
        )

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """The items for the model; with a `limit`, the newest ones, in order. A negative limit is
        none, as in `SQLiteSession`."""
        if limit is None and self.session_settings is not None:
            limit = self.session_settings.limit
        try:
            if limit is None or limit < 0:
                return await self._shown(await self._chat.window("parts", explain=True))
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

    async def add_items(self, items: list[Any]) -> None:
        """Append items, all or none. An item that the session has already is appended again."""
        if not items:
            return
        ids = [item.get("id") for item in items]
        taken = {NO_ID, *(id for index, id in enumerate(ids) if id and id in ids[:index])}
        while True:
            # The store takes known ids for a retry, and only the old seq shows that.
            new = {id for id in ids if id} - taken
            last_seq = (await self._chat.page(limit=1)).last_seq if new else 0
            stored = [
                {**item, "id": f"{id}{AGAIN}{new_key()}"} if id in taken else item
                for id, item in zip(ids, items, strict=True)
            ]
            try:
                if (await self._chat.append(stored, format=FORMAT)).seq > last_seq:
                    return
            except Conflict as error:
                if error.code != "idempotency_conflict" or not new:
                    raise
            taken |= new

    async def pop_item(self) -> Any | None:
        """Take the newest item from the conversation, and return it. Each item is popped once."""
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

    async def clear_session(self) -> None:
        """Erase the conversation for good."""
        await self._chat.delete(purge=True)

    async def fit(self, call: CallModelData[Any]) -> ModelInputData:
        """Keep the budget inside a run: `RunConfig(call_model_input_filter=session.fit)`. The SDK
        reads its session once, and then adds each call and result to the model's input.

        Items that the app has taken from the input, as with the filter of a handoff, stay out."""
        given: list[Any] = call.model_data.input
        try:
            window = await self._chat.window("parts", explain=True)
        except NotFound:
            return call.model_data
        if not any(_is_rewritten(each) or is_compressed(each) for each in window.explanation):
            return call.model_data
        items = await self._shown(window)
        known = {_key(item): item for item in given}
        summaries = {_key(each) for _, each in _summaries(window)}
        keys = [_key(item) for item in items]
        if keys and all(key in known or key in summaries for key in keys):
            saved = max((at for at, item in enumerate(given) if _key(item) == keys[-1]), default=-1)
            unsaved = given[saved + 1 :] if saved >= 0 else []
            fitted = [
                _merged(known[key], item) if "call_id" in item else item
                for key, item in zip(keys, items, strict=True)
            ] + unsaved
        else:
            fitted = list(_kept(given, items))
        return ModelInputData(input=fitted, instructions=call.model_data.instructions)

    async def _shown(self, window: Window) -> list[Any]:
        """The items of a window with an explanation."""
        if not _are_originals(window):
            converted = (await self._chat.window(FORMAT, cache_marks=False)).messages
            return [_for_the_sdk(item) for item in _with_own_answers(converted, window)]
        # The SDK has its own rules for blank items, such as a result without a call.
        seqs = {each["seq"] for each in window.messages if each["seq"]} | set(blank_seqs(window))
        items: list[Any] = []
        for before, summary in _summaries(window):
            earlier = {seq for seq in seqs if seq <= before}
            items += [*await self._items(earlier), summary]
            seqs -= earlier
        return items + await self._items(seqs)

    async def _items(self, seqs: Iterable[int]) -> list[Any]:
        """The items of these messages as they came."""
        items: list[Any] = []
        wanted = sorted(seqs)
        while wanted:
            first = wanted[0]
            near = {seq for seq in wanted[:PAGE] if seq < first + PAGE}
            limit = max(near) - first + 1
            page = await self._chat.page(after_seq=first - 1, limit=limit, format=FORMAT)
            items += [
                item for item, seq in zip(page.messages, page.seqs, strict=True) if seq in near
            ]
            del wanted[: len(near)]
        return [_for_the_sdk(item) for item in items]


_CHANGED = ("shortened", "cleared", "partial", "skipped")


def _is_rewritten(explained: Mapping[str, Any]) -> bool:
    """Whether the policy or an erasure has removed or changed a range of an explanation."""
    return _is_erasure(explained) or explained["state"] not in (
        "here",
        "blank",
        "replaced",
        "other_branch",
    )


def _is_erasure(explained: Mapping[str, Any]) -> bool:
    return explained.get("reason") == "erasure"


def _are_originals(window: Window) -> bool:
    """Whether the window has only summaries, and items as they came. The server's conversion drops
    what OpenAI does not know, such as the signatures of other providers."""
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
    """Whether a window may have lost a part of one response. OpenAI rejects an item with an id
    without its reasoning, and reasoning without its item."""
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
    """The summaries, blocks and identifiers of a window as items, each with the seq before it."""
    found, seq = [], 0
    for message in window.messages:
        seq = max(seq, message["seq"] or 0)
        is_own = message.get("covers") or is_recalled(message) or is_list(message)
        if is_own and _is_text(message):
            text = "\n\n".join(part["text"] for part in message["parts"])
            found.append((seq, {"role": message["role"], "content": text}))
    return found


def _with_own_answers(items: list[Any], window: Window) -> Iterator[Any]:
    """The server's items for OpenAI's Responses, with the answers of other APIs as the SDK wrote
    them: text as a list, which it joins with the calls after it, and reasoning without a signature,
    which models such as DeepSeek need back. The SDK drops that reasoning after another answer, so
    an erased question gets a note. `window` has the format `parts`."""
    # What precedes each answer, by the id of its call or by its text.
    before: defaultdict[Any, deque[list[Any]]] = defaultdict(deque)
    waiting: list[Any] = []
    for message in with_notes(window):
        part = message["parts"][0] if message["parts"] else {}
        if message["seq"] is None and part.get("text") == ERASED_TEXT:
            waiting = [{"role": "user", "content": ERASED_TEXT}]
        elif message["role"] != "assistant" or not message.get("id", "").startswith(NO_ID):
            waiting = []
        elif part.get("type") == "reasoning":
            waiting = [] if part.get("encrypted_content") else [*waiting, part]
        else:
            before[part.get("tool_call_id") or part.get("text")].append(waiting)
            waiting = []
    for item in items:
        name = item.get("call_id") if item.get("type") == "function_call" else None
        if item.get("type") == "reasoning" and item.get("id", "").startswith(NO_ID):
            if not item.get("encrypted_content"):
                continue  # It is in `before`.
        elif "provider_data" in item and isinstance(item.get("content"), str):
            name = item["content"]
            content = [{"type": "output_text", "text": name, "annotations": []}]
            item = {**item, "id": NO_ID, "status": "completed", "content": content}
        if name and before[name]:
            yield from before[name].popleft()
        yield item


def _for_the_sdk(item: dict[str, Any]) -> dict[str, Any]:
    """An item with its own id, and without what the store or another writer has added."""
    if item.get("role") == "assistant":
        is_simple = isinstance(item.get("content"), str)
    else:
        is_simple = "role" in item and "type" not in item
    if is_simple:
        return {name: value for name, value in item.items() if name in PLAIN_MEMBERS}
    id = item.get("id")
    return {**item, "id": id.partition(AGAIN)[0]} if isinstance(id, str) else item


def _key(item: Mapping[str, Any]) -> tuple[Any, ...]:
    """What an item has in common with its form in a window."""
    if "role" not in item:
        return item.get("type"), item.get("call_id") or item.get("id"), str(item.get("summary"))
    content = item.get("content") or ""
    if not isinstance(content, str):
        content = "\n\n".join(block["text"] for block in content if block.get("text"))
    return item["role"], content


def _kept(given: list[Any], items: list[Any]) -> Iterator[Any]:
    """The items of an input that the app has changed, without those that have left the window. The
    app's own messages stay, as the store may never have had them."""
    shown = {_key(item): item for item in items}
    ids = {item.get("id") for item in items}
    for item in given:
        found = shown.get(_key(item))
        if "call_id" in item:
            yield from [_merged(item, found)] if found else []
        elif not item.get("id") or (found and item["id"] in ids):
            yield item
        elif found and not found.get("id"):
            yield found


def _merged(own: dict[str, Any], shown: Mapping[str, Any]) -> dict[str, Any]:
    """A call or result of the input, with the result or arguments that the window has."""
    if own.get("id", NO_ID) != NO_ID and "id" not in shown:
        return dict(shown)  # Its reasoning has left the window, so OpenAI would reject the id.
    return {**own, **{name: shown[name] for name in ("output", "arguments") if name in shown}}
