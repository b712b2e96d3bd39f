"""Makes messages of the rows of a table, whose columns have the names that an app gave them.

A node sends the fields of a message that it does not know to the model, because providers add new
ones. In a file they are more often columns, such as an IP address. So an import keeps only the
fields of the message's format, and moves all others to its metadata.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import msgspec

from context_windows.formats import PARTS, FormatError, recognise
from context_windows.formats.reading.message_fields import (
    CALL_FIELDS,
    STRUCTURED_FIELDS,
    format_fields,
)
from context_windows.formats.turns import message_fields
from context_windows.messages.shapes import object_or_empty
from context_windows.preparation.new_messages import MessageBody
from context_windows.readers.chat_apps import read_sharegpt
from context_windows.readers.transcripts import timestamp

# The names of columns, the best first. Case and underscores do not count, so `chatId` is `chat_id`.
CHAT_IDS = ("conversation_id", "chat_id", "thread_id", "session_id", "context_id")
USER_IDS = ("user_id", "owner_id", "customer_id")
TIMES = (
    *("inserted_at", "created_at", "sent_at", "timestamp", "created", "created_on"),
    *("create_time", "datetime", "time", "date", "ts"),
)
SPEAKERS = (
    *("role", "message_role", "sender_role", "author_role", "sender_type", "author_type"),
    *("sender", "author", "speaker", "from"),
)
TEXTS = ("content", "message_content", "text", "message", "message_text", "body")

ROLES = {
    **{role: role for role in ("user", "assistant", "system", "developer", "tool", "function")},
    **dict.fromkeys(("human", "customer"), "user"),
    **dict.fromkeys(("bot", "chatbot", "ai", "model", "gpt", "chatgpt", "agent"), "assistant"),
}

_STORE_FIELDS = frozenset(MessageBody.__struct_fields__)
_COMMON_FIELDS = frozenset({"id", "role", "metadata", "usage", "pinned", "hidden", "open"})

_SDK_MESSAGE_COLUMNS = ("message", "message_data")
"""The column with an SDK's message, in the tables of LangChain and of OpenAI's Agents SDK."""
_PARENT_IDS = ("parent_message_id", "parent_id")
_ZONE = re.compile(r":[^:]*[Z+-]|UTC$")
_METADATA_BYTES_MAX = 16 * 1024
"""What a node takes by default."""


class InvalidRecord(Exception):
    """A value is no conversation. The message says why."""


class RowReader:
    """Reads the messages of one conversation, in order. `roles` adds lowercase names to `ROLES`."""

    def __init__(self, roles: Mapping[str, str]) -> None:
        self.notes: Counter[str] = Counter()
        """How messages were interpreted, counted by a plural noun."""
        self.left_out: Counter[str] = Counter()
        self._roles = {**ROLES, **roles}
        self._user: dict[str, Any] = {}
        """The columns such as `user_id` in the rows of the role `user`."""

    def read(self, rows: list[dict[str, Any]], chat: Mapping[str, Any]) -> list[dict[str, Any]]:
        """The messages for an append. One without a time has that of the message before it, or of
        its `chat`. Raises `InvalidRecord`."""
        messages = []
        times: list[str] = []
        for number, row in enumerate(rows, 1):
            if {"seq", "parts"} <= row.keys() <= _STORE_FIELDS:  # from an export
                messages.append(row)
                continue
            try:
                messages.append(self._message(row))
            except (InvalidRecord, FormatError) as error:
                raise InvalidRecord(f"Message {number}: {error}") from None
            times += filter(None, [messages[-1].get("inserted_at")])
        last = _timestamp(chat.get(column(chat, TIMES))) or next(iter(times), None)
        for number, message in enumerate(messages):
            if "inserted_at" in message:
                last = message["inserted_at"]
            elif last:
                self.notes["Messages without a time, dated like the one before or their chat"] += 1
                messages[number] = {**message, "inserted_at": last}
            else:
                self.notes["Messages without a time, dated now"] += 1
        parents = [str(row[name]) for row in rows if (name := column(row, _PARENT_IDS))]
        if len(set(parents)) < len(parents):
            self.notes["Conversations whose messages share a parent id, read as one branch"] += 1
        if times != sorted(times):
            self.notes["Conversations whose times go backwards, kept in the file's order"] += 1
        return messages

    def user(self, chat: Mapping[str, Any]) -> dict[str, Any]:
        """The field for the metadata of a `chat` that names no user, if its rows name one. Lists
        and erasures find a user's chats only by the metadata of their contexts. Raises
        `InvalidRecord` if the chat names another user than its rows."""
        self._check_user(chat)
        if column(chat, USER_IDS) or not (name := column(self._user, USER_IDS)):
            return {}
        self.notes[f"Conversations with {name!r} in their metadata, for --where"] += 1
        return {name: self._user[name]}

    def from_sharegpt(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Messages of ShareGPT as rows for `read`. Its speakers may be the people of a story."""
        roles = [self._roles.get(str(row.get("from")).lower()) for row in rows]
        pairs = zip(rows, roles, strict=True)
        rows = [{**row, "from": role} if role else row for row, role in pairs]
        messages = read_sharegpt(rows).messages
        for message in messages:
            if "name" in object_or_empty(message.get("metadata")):
                self.notes["Unknown speakers, read as the user (see --role)"] += 1
        return messages

    def _message(self, given: dict[str, Any]) -> dict[str, Any]:
        row, others = _without_nulls(given), {}
        time = self._take_time(row)
        name = column(row, _SDK_MESSAGE_COLUMNS)
        sdk_message = row.get(name)
        if not column(row, SPEAKERS):  # With a role, JSON in a text is what somebody wrote.
            sdk_message = _decoded(sdk_message)
        if isinstance(sdk_message, dict) and _format(sdk_message):
            del row[name]
            row, others = _without_nulls(sdk_message), row
            time = time or self._take_time(row)
        self._take_role(row)
        if row.get("role", "user") == "user":  # An answer may have the id of a bot.
            self._note_user(given)
        if "role" in row:
            if "parts" not in row:
                self._rename(row, column(row, TEXTS), "content")
            if row.keys() & {"content", "parts"} and row.get("type", "message") != "message":
                others["type"] = row.pop("type")  # a column, which would decide the format
        for name in CALL_FIELDS:
            self._rename(row, column(row, [name]), name)
        row |= {name: _decoded(row[name]) for name in STRUCTURED_FIELDS if name in row}
        if type(row.get("id")) is int:
            row["id"] = str(row["id"])
        return self._with_metadata(row, others) | time

    def _note_user(self, row: dict[str, Any]) -> None:
        self._check_user(row)
        names = filter(None, (column(row, [each]) for each in USER_IDS))
        self._user = {name: row[name] for name in names} | self._user

    def _check_user(self, fields: Mapping[str, Any]) -> None:
        if difference := other_user(self._user, fields):
            raise InvalidRecord(
                f"The conversation has two users, {difference}, so one would get the messages of"
                " the other. Give each user's chat its own id, for example by joining the user's id"
                " to it. If it is a group chat, rename the user's column, such as to `member_id`."
            )

    def _take_time(self, row: dict[str, Any]) -> dict[str, str]:
        if not (name := column(row, TIMES)):
            return {}
        given = row.pop(name)
        if (time := _timestamp(given)) is None:
            raise InvalidRecord(
                f"`{name}` is {given!r:.40}, which is no time. Write it like 2024-05-01T12:00:00Z"
                " or as Unix seconds or milliseconds, or rename the field."
            )
        if name != "inserted_at":
            self.notes[f"Fields {name!r} read as the time"] += 1
        if isinstance(given, str) and "-" in given and not _ZONE.search(given):
            self.notes["Times without a zone, read as UTC"] += 1
        if datetime.fromisoformat(time) > datetime.now(UTC):
            self.notes["Times in the future, replaced by now"] += 1
        return {"inserted_at": time}

    def _take_role(self, row: dict[str, Any]) -> None:
        """A column `sender` may have a person's name, and `type` the role."""
        name = column(row, ["role"])
        if not name:
            known = {key: 1 for key in row if str(row[key]).lower() in self._roles}
            name = column(known, (*SPEAKERS, "message_type", "type")) or column(row, SPEAKERS)
        if not name and isinstance(row.get("type"), str) and _is_unknown_speaker(row):
            name = "type"
        if not name or (name == "type" and _format(row) == "langchain"):
            return
        given = row[name]
        if (role := self._roles.get(str(given).lower())) is None:
            raise InvalidRecord(
                f"The role {given!r:.40} in `{name}` is unknown. Say what it is, such as with"
                f" --role '{given!s:.40}=assistant'."
            )
        self._rename(row, name, "role")
        if _format(row) == "gemini" and role == "assistant":
            role = "model"
        if role != given:
            self.notes[f"Roles {given!r} read as {role}"] += 1
        row["role"] = role

    def _rename(self, row: dict[str, Any], old: str, new: str) -> None:
        if old and old != new:
            self.notes[f"Fields {old!r} read as the {new}"] += 1
            row[new] = row.pop(old)

    def _with_metadata(self, row: dict[str, Any], others: dict[str, Any]) -> dict[str, Any]:
        """The message with `others`, and the fields that its format lacks, in its metadata."""
        format = recognise(row)
        # With an id, a message in the store's own shape looks like one of the AI SDK.
        known = _STORE_FIELDS if format in (PARTS, "ai-sdk") else _COMMON_FIELDS
        known = known | format_fields(row, format)
        message = {name: value for name, value in row.items() if name in known}
        others |= {name: row[name] for name in row if name not in known and row[name] is not None}
        if not isinstance(message.get("metadata", {}), dict):
            others["metadata"] = message.pop("metadata")
        if others:
            fields = message_fields(message)
            fields["metadata"] = dict(fields.get("metadata") or {})
            self.left_out += keep_in_metadata(others, fields)
            kept = others.keys() & fields["metadata"].keys()
            self.notes.update(f"Fields {name!r} kept as message metadata" for name in sorted(kept))
        return message


def column(row: Mapping[str, Any], names: Iterable[str]) -> str:
    """The row's spelling of the first of these names that it has a value for; empty if none."""
    spellings = {_folded(name): name for name, value in row.items() if value is not None}
    return next((spellings[name] for name in map(_folded, names) if name in spellings), "")


def other_user(one: Mapping[str, Any], other: Mapping[str, Any]) -> str:
    """How two rows or metadata objects name different users, for an error; empty if they do not.
    The number 42 and the text "42" are one user, because CSV has only texts."""
    for each in USER_IDS if one else ():
        name, other_name = column(one, [each]), column(other, [each])
        if name and other_name and str(one[name]) != str(other[other_name]):
            return f"`{name}` {one[name]!r:.40} and {other[other_name]!r:.40}"
    return ""


def keep_in_metadata(fields: dict[str, Any], owner: dict[str, Any]) -> Counter[str]:
    """Add fields to the metadata of a message or a context. Returns those that do not fit."""
    left_out: Counter[str] = Counter()
    for name, value in fields.items():
        metadata = owner.get("metadata", {})
        if not isinstance(metadata, dict):
            raise InvalidRecord("`metadata` must be an object.")
        metadata = {name: value, **metadata}
        if metadata[name] != value:
            left_out[f"fields {name!r} that the metadata has with another value"] += 1
        elif len(msgspec.json.encode(metadata)) > _METADATA_BYTES_MAX:
            left_out[f"fields {name!r} that are too large for metadata"] += 1
        else:
            owner["metadata"] = metadata
    return left_out


@lru_cache(1024)
def _folded(name: str) -> str:
    return name.lower().replace("_", "")


def _without_nulls(row: dict[str, Any]) -> dict[str, Any]:
    """A message with calls keeps its `content` of null, as OpenAI writes it."""
    return {name: value for name, value in row.items() if value is not None or name == "content"}


def _decoded(value: Any) -> Any:
    """The value of a text column that holds JSON. Any other value as it is."""
    if isinstance(value, str):
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(value)
    return value


def _format(message: dict[str, Any]) -> str:
    try:
        return recognise(message)
    except FormatError:
        return ""


def _is_unknown_speaker(row: dict[str, Any]) -> bool:
    """Whether the `type` of a row without a role names who wrote its text. Taken for an item of
    OpenAI's Responses API, which may have any type, the text would reach no model."""
    return _format(row) == "openai-responses" and isinstance(row.get(column(row, TEXTS)), str)


def _timestamp(value: Any) -> str | None:
    """A number below 1e8, which is 1973, is rather a duration or a date such as 20240501."""
    if isinstance(value, str):
        value = _decoded(value.removesuffix("UTC").strip())
    is_time = isinstance(value, str) or (type(value) in (int, float) and value >= 1e8)
    return timestamp(value) if is_time else None
