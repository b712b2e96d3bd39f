"""Keeps the messages of a graph's state apart from its checkpoints, so that each can be erased.

    state = batch.without_messages(state)  # Then store `batch.appends()`, and then the state.
    state = reader.with_messages(state)

A checkpoint has a *stub* in place of each message: the placeholder of an erased message, with the
id of the *record* that holds the message. Whoever reads a stub whose record is erased gets the
placeholder. A *link* says which records hold the message with a given id, and the node follows it
when that message is erased in the thread's chat (`service/privacy/threads.py`).

A graph's input, and a node's output, may get their ids only from the state's reducer. Their records
are linked when a message with an id and the same content follows in the run.
"""

import copy
import dataclasses
import uuid
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage, convert_to_messages
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.types import Interrupt, Send
from pydantic import BaseModel

from contextstore.core.messages import JsonObject, encode
from contextstore.frameworks import large_values
from contextstore.frameworks.blanks import ERASED_TEXT
from contextstore.frameworks.langchain_notes import ERASED, note_for

RECORD = "data-langgraph-message"
"""The type of the content block that holds a message, or a large value that was cut out of it."""
LINKS = "data-langgraph-links"
"""The type of the content block that ties records to the ids of messages."""
STUB = "contextstore_record"
"""The key under which a stub has the id of its record."""
STATE = "channel_values"
"""The field of a checkpoint that has the graph's state."""
BATCH_BYTES, BATCH_RECORDS = 2 << 20, 400
"""From this size on, further records go into another append."""
UNLINKED_MAX = 1_000
"""How many contents without an id a thread remembers, in order to link them later."""

_ROLES = ("user", "human", "assistant", "ai", "system", "developer")


class _Unlinked(NamedTuple):
    record_ids: list[str]
    has_link: bool = False


@dataclass(slots=True)
class KnownMessages:
    """What a checkpointer knows about the records of one thread. It has no message's text."""

    stubs: dict[bytes, Any] = field(default_factory=dict)
    """The stub of each stored message, by the hash of its serialized form."""
    large_ids: dict[tuple[bytes, bytes], str] = field(default_factory=dict)
    """The records of this run's large values, by the hashes of their message's content and of the
    value. A message without an id shares them with its later form."""
    names: dict[bytes, str] = field(default_factory=dict)
    """The id of each message that is new in this run, by the hash of its content."""
    unnamed: dict[bytes, _Unlinked] = field(default_factory=dict)
    """The records of messages without an id, by the hash of their content."""

    def for_next_run(self) -> KnownMessages:
        """Forget what is stored. A read of the state may interrupt a run, so what still needs a
        link is kept."""
        waiting = [each for each in self.unnamed.items() if not each[1].has_link]
        return KnownMessages(unnamed=dict(waiting[-UNLINKED_MAX:]))

    def forget_records(self) -> None:
        """Call this if a record that was taken as stored may not be."""
        self.stubs.clear()
        self.large_ids.clear()


class MessageBatch:
    """Collects the messages of one checkpoint, or of one task's output."""

    def __init__(self, serde: SerializerProtocol, known: KnownMessages) -> None:
        self._serde = serde
        self._known = known
        self._groups: list[tuple[list[JsonObject], JsonObject | None]] = []
        self.has_messages = False

    def without_messages(self, value: Any, channel: str = "") -> Any:
        """Return a copy of `value` with stubs for its messages. `channel` is its name, if any."""
        return _replaced(value, self._stub, channel)

    def appends(self) -> Iterator[list[JsonObject]]:
        """Yield the new records in batches. Each ends with its links, so that no record is ever
        stored without its link."""
        records, links, size = list[JsonObject](), list[JsonObject](), 0
        for number, (group, link) in enumerate(self._groups, 1):
            records += group
            links += [link] if link else []
            size += len(encode(group))
            if number == len(self._groups) or size > BATCH_BYTES or len(records) >= BATCH_RECORDS:
                yield [*records, links_message(links)] if links else records
                records, links, size = [], [], 0

    def _stub(self, value: Any, name: str) -> Any:
        if isinstance(value, BaseMessage):
            value = value.model_copy()  # The reducer may give it an id at any moment.
        if (message := _as_message(value, name)) is None:
            return _KEEP
        self.has_messages, key = True, _key(self._serde, value)
        if key not in self._known.stubs:
            self._known.stubs[key] = _stub_for(value, message, self._add(value, message))
        return self._known.stubs[key]

    def _add(self, value: Any, message: BaseMessage) -> str:
        """Prepare a message's records and its link. Returns the id of its main record."""
        known, content = self._known, _content_key(message)
        kind, data = self._serde.dumps_typed(value)
        rest, cuts = large_values.cut_out(data) if kind == "msgpack" else (data, [])
        records, places = list[JsonObject](), list[list[Any]]()
        for position, large in cuts:
            if (key := (content, _hash(large))) not in known.large_ids:
                records.append(_record(large_values.to_json(large)))
                known.large_ids[key] = records[-1]["id"]
            places.append([position, known.large_ids[key]])
        records.append(_record([kind, b64encode(zlib.compress(rest)).decode(), places]))
        ids = [*(id for _, id in places), records[-1]["id"]]
        name = message.id or known.names.get(content)
        if not message.id:
            _note_unnamed(known, content, ids, has_link=name is not None)
        else:
            known.names[content] = message.id
            if (unnamed := known.unnamed.get(content)) is not None:
                known.unnamed[content] = unnamed._replace(has_link=True)
                ids += unnamed.record_ids
        # LangGraph copies the arguments of tool calls into its tasks and interrupts.
        is_copied = isinstance(message, AIMessage) and any(at["args"] for at in message.tool_calls)
        link = {"message_id": name, "record_ids": ids, "is_copied": is_copied}
        self._groups.append((records, link if name else None))
        return str(records[-1]["id"])


class MessageReader:
    """Puts the messages back into checkpoints. `stored` yields the thread's records, newest first,
    and is read only as far as needed."""

    def __init__(
        self, serde: SerializerProtocol, known: KnownMessages, stored: Iterator[JsonObject]
    ) -> None:
        self._serde = serde
        self._known = known
        self._stored = stored
        self._found: dict[str, Any] = {}

    def with_messages(self, value: Any) -> Any:
        """Return a copy of `value` with messages, or placeholders, for its stubs."""
        return _replaced(value, self._message, "")

    def _message(self, stub: Any, name: str) -> Any:
        if (record_id := _record_id(stub)) is None:
            return _KEEP
        if (record := self._data(record_id)) is None:
            return _placeholder(stub)
        kind, rest, places = record
        if any(self._data(id) is None for _, id in places):
            return _placeholder(stub)
        cuts = [(position, large_values.from_json(self._data(id))) for position, id in places]
        data = large_values.put_back(zlib.decompress(b64decode(rest)), cuts)
        value = self._serde.loads_typed((kind, data))
        self._known.stubs[_key(self._serde, value)] = stub
        if (message := _as_message(value, "messages")) is not None and not message.id:
            ids = [*(id for _, id in places), record_id]
            _note_unnamed(self._known, _content_key(message), ids, has_link=False)
        return value

    def _data(self, record_id: str) -> Any:
        """Return what a record holds, or None if it is erased."""
        while record_id not in self._found and (stored := next(self._stored, None)):
            parts = [part["data"] for part in stored["parts"] if part["type"] == RECORD]
            self._found[stored.get("id", "")] = parts[0] if parts else None
        return self._found.get(record_id)


def links_message(links: list[JsonObject]) -> JsonObject:
    """Return the stored message that holds these links."""
    return {"role": "assistant", "parts": [{"type": LINKS, "data": links}]}


_KEEP = object()


def _replaced(value: Any, replacement: Callable[[Any, str], Any], name: str) -> Any:
    """Return `value` with each object replaced for which `replacement` does not return `_KEEP`. It
    also gets the name of the field that holds the object. Containers are copied, not changed."""
    if (new := replacement(value, name)) is not _KEEP:
        return new
    if type(value) is dict:
        return {key: _replaced(each, replacement, str(key)) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replaced(each, replacement, name) for each in value)
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(_replaced(each, replacement, name) for each in value)
    if isinstance(value, BaseMessage):
        return value
    if isinstance(value, Send | Interrupt):
        names = ["arg" if isinstance(value, Send) else "value"]
    elif isinstance(value, BaseModel):
        names = [*type(value).model_fields]
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [each.name for each in dataclasses.fields(value)]
    else:
        return value
    value = copy.copy(value)
    for each in names:
        if hasattr(value, each):
            # A wrapper such as `Overwrite` stands for the field that holds it.
            inner = _replaced(getattr(value, each), replacement, name if each == "value" else each)
            object.__setattr__(value, each, inner)
    return value


def _as_message(value: Any, name: str) -> BaseMessage | None:
    """Return the message that LangChain would make of `value`, or None if it is none, or has
    nothing to erase. `name` is that of the field that holds it."""
    match value:
        case RemoveMessage():
            return None
        case BaseMessage():
            return None if ERASED in value.response_metadata else value
        case {"content": _} if ("role" in value or "type" in value) and name != STATE:
            pass
        case str() if name == "messages":
            pass
        # A pair is a list once it has been stored, and may then be anything.
        case [str(role), str() | list()] if role in _ROLES and (
            name == "messages" or type(value) is tuple
        ):
            pass
        case _:
            return None
    try:
        return convert_to_messages([copy.deepcopy(value)])[0]
    except KeyError, NotImplementedError, TypeError, ValueError:
        return None


def _stub_for(value: Any, message: BaseMessage, record_id: str) -> Any:
    note = note_for(message)
    if isinstance(value, BaseMessage):
        note.response_metadata[STUB] = record_id
        return note
    if isinstance(value, dict):
        kept = {
            name: value[name] for name in ("role", "type", "id", "tool_call_id") if name in value
        }
        calls = {"tool_calls": note.tool_calls} if value.get("tool_calls") else {}
        return {STUB: record_id, "placeholder": {**kept, **calls, "content": ERASED_TEXT}}
    shown = ERASED_TEXT if isinstance(value, str) else [value[0], ERASED_TEXT]
    return {STUB: record_id, "placeholder": shown}


def _record_id(value: Any) -> str | None:
    if isinstance(value, BaseMessage):
        value = value.response_metadata
    elif isinstance(value, dict) and isinstance(value.get("response_metadata"), dict):
        value = value["response_metadata"]  # Pydantic dumps the messages inside a model.
    return value.get(STUB) if isinstance(value, dict) else None


def _placeholder(stub: Any) -> Any:
    if isinstance(stub, BaseMessage):
        return stub.model_copy(update={"response_metadata": _without_id(stub.response_metadata)})
    if STUB in stub:
        return copy.deepcopy(stub["placeholder"])
    return {**stub, "response_metadata": _without_id(stub["response_metadata"])}


def _without_id(metadata: JsonObject) -> JsonObject:
    return {name: value for name, value in metadata.items() if name != STUB}


def _note_unnamed(known: KnownMessages, content: bytes, ids: list[str], *, has_link: bool) -> None:
    earlier = known.unnamed.get(content, _Unlinked([])).record_ids
    known.unnamed[content] = _Unlinked([*dict.fromkeys([*earlier, *ids])], has_link)


def _record(data: Any) -> JsonObject:
    # An id outlives the erasure, so it is random. A hash could confirm a guess at the text.
    return {"id": uuid.uuid4().hex, "role": "assistant", "parts": [{"type": RECORD, "data": data}]}


def _key(serde: SerializerProtocol, value: Any) -> bytes:
    plain = serde.serde if isinstance(serde, EncryptedSerializer) else serde  # It has no nonce.
    return _hash(plain.dumps_typed(value)[1])


def _content_key(message: BaseMessage) -> bytes:
    calls = message.tool_calls if isinstance(message, AIMessage) else []
    return _hash(repr((message.content, [call["id"] for call in calls])).encode())


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()
