"""Keeps the newest stored messages of a chat in step with its stream. This module is pure."""

from bisect import bisect_left
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec

from context_node.service.answers.content.rows import Part, Row, Stored, read_row
from context_node.state.api.views import Frame


class Growth(NamedTuple):
    """Text that was added to the end of a part."""

    part: Part
    text: str


class Tail:
    """The messages from some point of the active branch on."""

    def __init__(self, rows: Iterable[Row], files_url: str | None) -> None:
        self.rows = list(rows)
        self._files_url = files_url
        self._newest: Stored = {}
        """The last whole message of the stream, to which its deltas apply."""
        self._newest_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The size of the messages. The newest counts once, as its row shares its text."""
        seq = self._newest.get("seq")
        return self._newest_bytes + sum([row.size_bytes for row in self.rows if row.seq != seq])

    @property
    def file_keys(self) -> set[str]:
        return {row.file_key for row in self.rows if row.file_key}

    def read(self, frame: Frame) -> Row | Growth:
        """Read a `message` or a `delta`. More text for a part of `rows` is added at once. For any
        other change, this returns the message's new row, which you may `put`."""
        data = msgspec.json.decode(frame.data)
        if frame.event == "message":
            if (row := self._find(self._newest.get("seq", 0))) is not None:
                row.size_bytes = self._newest_bytes  # Its text may have grown.
            self._newest, self._newest_bytes = data, len(frame.data)
        else:
            _apply(self._newest, data["changes"])
            self._newest_bytes += sum([len(each.get("text", "")) for each in data["changes"]])
            if (growth := self._grow(data["seq"], data["changes"])) is not None:
                return growth
        return read_row(self._newest, self._newest_bytes, self._files_url)

    def clear(self) -> None:
        """Forget all rows. The newest message stays only while deltas may follow it."""
        self.rows = []
        if not self._newest.get("open"):
            self._newest, self._newest_bytes = {}, 0

    def has(self, seq: int) -> bool:
        return self._find(seq) is not None

    def put(self, row: Row) -> None:
        """Add a row, or replace the one with its seq."""
        index = bisect_left(self.rows, row.seq, key=lambda each: each.seq)
        old = self._find(row.seq)
        if old is not None and row.is_unfinished:
            _keep_shown_text(old, row)
        self.rows[index : index + (old is not None)] = [row]

    def _find(self, seq: int) -> Row | None:
        index = bisect_left(self.rows, seq, key=lambda each: each.seq)
        return self.rows[index] if self.rows[index:] and self.rows[index].seq == seq else None

    def _grow(self, seq: int, changes: list[dict[str, Any]]) -> Growth | None:
        row = self._find(seq)
        match changes:
            case [{"path": ["parts", int(index), "text"], "text": str(text)}] if row is not None:
                part, whole = row.texts.get(index), self._newest["parts"][index]["text"]
                if part is not None and len(part["text"]) + len(text) == len(whole):
                    part["text"] = whole
                    return Growth(part, text)
        return None


def _keep_shown_text(old: Row, new: Row) -> None:
    """A new leader has only the saved text, until the writer has caught up."""
    for index, part in new.texts.items():
        shown = old.texts.get(index)
        is_same = shown is not None and shown["type"] == part["type"] and new.parts[-1] is part
        if shown is not None and is_same and shown["text"].startswith(part["text"]):
            part["text"] = shown["text"]


def _apply(message: Stored, changes: Iterable[dict[str, Any]]) -> None:
    for change in changes:
        *path, name = change["path"]
        holder = message
        for step in path:
            holder = holder[step]
        holder[name] = holder[name] + change["text"] if "text" in change else change["value"]
