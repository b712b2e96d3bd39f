"""Makes a conversation of one JSON value of a file, whichever tool wrote it.

`export` writes `{"id", "messages": […]}` with the context's settings, and data sets for fine-tuning
the same without an id. `chat_exports` reads the other shapes.
"""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

import msgspec

from context_node.config.settings import HttpLimits
from context_node.contexts.api.errors import InvalidRequest, TooLarge
from context_node.contexts.api.fields import Instructions, Tools
from context_node.formats import chat_exports
from context_node.formats.chat_exports import Transcript
from context_node.http.handlers.new_messages import read_message
from context_node.http.handlers.preambles import instructions_json, tools_json
from context_node.http.schema.exported import CONFIG_FIELDS

PREAMBLE_FIELDS = {"instructions": instructions_json, "tools": tools_json}
"""Settings whose names other programs use too. A value that is no such setting becomes metadata."""
ASSIGNED_FIELDS = frozenset({"seq", "revision", "inserted_at"})
"""Fields of exported messages that an import ignores, because the new store assigns them."""

_MESSAGE_LISTS = ("messages", "conversations", "conversation", "items")
_PREAMBLE_TYPES = {"instructions": Instructions, "tools": Tools}
_LIMITS = HttpLimits()
_ID = re.compile(r"[A-Za-z0-9._:~@-]{1,200}")


class InvalidRecord(Exception):
    """A value is no conversation. The message says why."""


@dataclass(frozen=True, slots=True)
class Conversation:
    """One conversation. `config` has the format of a PUT, `messages` that of an append."""

    id: str
    messages: list[dict[str, Any]]
    config: dict[str, Any] = field(default_factory=dict)
    left_out: Counter[str] = field(default_factory=Counter)
    """What the file has and the context will not, counted by a plural noun."""
    has_own_id: bool = True
    """If not, the id is derived from the content, so equal conversations have the same."""
    named_policy: dict[str, Any] | None = None
    """The settings of the policy that `config` refers to."""
    head_seq: int | None = None
    """The last message of the active branch, if the file names it."""
    is_deleted: bool = False


def parse_record(record: Any) -> Conversation:
    """The conversation in a decoded JSON value. Its messages have a shape that a node takes; their
    sizes and the settings are checked by the node. Raises `InvalidRecord`."""
    if not isinstance(record, dict):
        raise InvalidRecord("It is not an object.")
    try:
        if "mapping" in record:
            conversation = _from_app(record, chat_exports.read_chatgpt(record))
        elif "chat_messages" in record:
            conversation = _from_app(record, chat_exports.read_claude(record))
        else:
            conversation = _from_messages(record)
    except msgspec.ValidationError as error:
        raise InvalidRecord(f"{error}.") from None
    _check_messages(conversation.messages)
    return conversation


def _check_messages(messages: list[dict[str, Any]]) -> None:
    """Find invalid messages before their context is created. Limits are left to the node, which
    may have higher ones."""
    for number, message in enumerate(messages, 1):
        try:
            with suppress(TooLarge):
                read_message(msgspec.Raw(msgspec.json.encode(message)), None, "message", 0, _LIMITS)
        except InvalidRequest as error:
            raise InvalidRecord(f"Message {number}: {error}") from None


def _from_app(record: dict[str, Any], transcript: Transcript) -> Conversation:
    given = record.get("conversation_id") or record.get("uuid") or record.get("id")
    left_out = transcript.left_out
    if not transcript.messages:
        left_out["empty conversations"] += 1
    config = {"metadata": transcript.metadata} if transcript.messages else {}
    messages, head_seq = transcript.messages, transcript.position.seq
    return Conversation(_context_id(given, record), messages, config, left_out, head_seq=head_seq)


def _from_messages(record: dict[str, Any]) -> Conversation:
    name = next((name for name in _MESSAGE_LISTS if name in record), None)
    if name is None:
        raise InvalidRecord(
            f"It has no `messages`, but {', '.join(list(record)[:8]) or 'nothing'}."
        )
    others = {key: value for key, value in record.items() if value is not None}
    given, messages = others.pop("id", None), others.pop(name, None)
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise InvalidRecord(f"`{name}` must be a list of messages, each an object with a `role`.")
    if not messages and (name != "messages" or given is None):
        return Conversation(_context_id(given, record), [], {}, Counter(["empty conversations"]))
    if messages and "from" in messages[0]:
        messages = chat_exports.read_sharegpt(messages).messages
    if isinstance(others.get("system"), (str, list)) and (system := others.pop("system")):
        messages = [{"role": "system", "content": system}, *messages]
    messages = [_as_new(message, seq) for seq, message in enumerate(messages, 1)]
    head_seq = others.pop("head_seq", None)
    if head_seq is not None and not (type(head_seq) is int and 0 <= head_seq <= len(messages)):
        raise InvalidRecord(f"`head_seq` must be a number from 0 to {len(messages)}.")
    config = {key: others.pop(key) for key in CONFIG_FIELDS if key in others}
    for key, check in PREAMBLE_FIELDS.items():
        with suppress(KeyError, msgspec.ValidationError, InvalidRequest, TooLarge):
            check(msgspec.convert(others[key], _PREAMBLE_TYPES[key]), _LIMITS)
            config[key] = others.pop(key)
    named = others.pop("named_policy") if isinstance(others.get("named_policy"), dict) else None
    is_deleted = others.get("deleted") is True and others.pop("deleted")
    context_id = _context_id(given, record)
    if given is not None and context_id != str(given):
        others = {"id": given, **others}
    left_out = _keep_in_metadata(others, config)
    return Conversation(
        context_id, messages, config, left_out, given is not None, named, head_seq, is_deleted
    )


def _as_new(message: dict[str, Any], seq: int) -> dict[str, Any]:
    """The message for an append that gives it this seq. In a file with one branch of a history,
    the seqs are others, and each message follows the one before."""
    if message.get("seq") not in (None, seq):
        message = {key: value for key, value in message.items() if key != "parent"}
    elif "parts" in message and type(parent := message.get("parent")) is int and parent >= seq:
        raise InvalidRecord(f"Message {seq}: its `parent` must be an earlier message.")
    return {key: value for key, value in message.items() if key not in ASSIGNED_FIELDS}


def _context_id(given: Any, record: dict[str, Any]) -> str:
    """The given id if a context can have it. Otherwise one that every run derives alike."""
    if isinstance(given, (str, int)) and _ID.fullmatch(str(given)):
        return str(given)
    content = msgspec.json.encode(record if given is None else given)
    return "chat-" + blake2b(content, digest_size=10).hexdigest()


def _keep_in_metadata(fields: dict[str, Any], config: dict[str, Any]) -> Counter[str]:
    """Add the fields that are no settings to the metadata. Returns those that do not fit."""
    left_out: Counter[str] = Counter()
    for name, value in fields.items():
        metadata = config.get("metadata", {})
        if not isinstance(metadata, dict):
            raise InvalidRecord("`metadata` must be an object.")
        metadata = {name: value, **metadata}
        if len(msgspec.json.encode(metadata)) > _LIMITS.metadata_bytes_max:
            left_out[f"fields {name!r} that are too large for metadata"] += 1
        else:
            config["metadata"] = metadata
    return left_out
