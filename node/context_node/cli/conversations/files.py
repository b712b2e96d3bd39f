"""Reads the files that `import` takes, one conversation at a time.

A file is JSON Lines, a JSON array or one JSON object. It may be compressed with gzip, or be the ZIP
archive of a chat app's export. JSON Lines need the memory of one line, the others that of the file.
An invalid conversation becomes an `Entry` with a `problem`, and the following ones are still read.
"""

import codecs
import gzip
import io
import sys
import zipfile
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from itertools import chain, count
from pathlib import Path, PurePosixPath
from typing import IO, cast

import msgspec

from context_node.cli.conversations.records import Conversation, InvalidRecord, parse_record
from context_node.http.schema.parsing import without_lone_surrogates
from context_node.server.exits import CannotStart

LINE_BYTES_MAX = 2 << 30
"""Maximum length of a line, enough for a conversation with hundreds of photos. Longer lines are
reported and skipped."""

DOCUMENT_BYTES_MAX = 2 << 30
"""Maximum size of a file that is one JSON value, after decompression."""

PROBLEMS_FIRST_MAX = 50
"""A file that begins with this many invalid entries is taken for another kind of file."""

GZIP_MAGIC, ZIP_MAGIC = b"\x1f\x8b", b"PK\x03\x04"

_DAMAGE = (OSError, EOFError, zlib.error, zipfile.BadZipFile)
_ELEMENTS = msgspec.json.Decoder(list[msgspec.Raw])


@dataclass(frozen=True, slots=True)
class Entry:
    """A conversation of the file, or the `problem` with it."""

    location: str
    """Such as "line 3" or "conversation 3", starting at 1."""
    conversation: Conversation | None
    problem: str = ""


class ConversationFile:
    """The conversations of one file, in order. `size` is its size in bytes, None if unknown."""

    def __init__(self, file: io.BufferedReader, size: int | None) -> None:
        self.size = size
        self._file = file
        self._share = 1.0
        self._entries = _with_distinct_ids(_unless_foreign(self._read()))

    @property
    def position(self) -> int:
        """About how many bytes of the file are done; 0 if `size` is unknown."""
        return int(self._file.tell() * self._share) if self.size is not None else 0

    def next(self) -> Entry | None:
        """The next entry, or None at the end. Damaged data ends the file with a `problem`. Raises
        `CannotStart`, before any entry, if the file has no conversations."""
        return next(self._entries, None)

    def _read(self) -> Iterator[Entry]:
        magic = self._file.peek(4)
        try:
            if magic.startswith(ZIP_MAGIC):
                yield from self._archive()
            elif magic.startswith(GZIP_MAGIC):
                yield from self._json(cast(IO[bytes], gzip.GzipFile(fileobj=self._file)))
            else:
                yield from self._json(self._file)
        except _DAMAGE as error:
            yield Entry(
                "the rest",
                None,
                f"The file is damaged ({error}). Get a new copy and run the same command again.",
            )

    def _archive(self) -> Iterator[Entry]:
        """Large exports have several files: conversations-000.json and so on."""
        if not self._file.seekable():
            raise CannotStart("A ZIP archive cannot be read from a pipe. Give its path.")
        with zipfile.ZipFile(self._file) as archive:
            names = [
                name
                for name in sorted(archive.namelist())
                if fnmatch(PurePosixPath(name).name, "conversations*.json")
            ]
            if not names:
                yield Entry("the archive", None, "It has no conversations.json.")
            for name in names:
                try:
                    member = archive.open(name)
                except RuntimeError as error:  # encrypted, or compressed by another method
                    raise CannotStart(f"{error}. Unpack the archive, and import {name}.") from error
                with member:
                    for entry in self._json(member):
                        location = f"{name}, {entry.location}"
                        yield Entry(location, entry.conversation, entry.problem)

    def _json(self, file: IO[bytes]) -> Iterator[Entry]:
        """The first line that is not blank shows whether the file is one value or one a line."""
        lines = ((number, file.readline(LINE_BYTES_MAX + 1)) for number in count(1))
        number, first = next((number, text) for number, text in lines if not text.isspace())
        first = first.removeprefix(codecs.BOM_UTF8)
        if _begins_document(first):
            yield from self._document(first + file.read(DOCUMENT_BYTES_MAX))
            return
        for number, text in chain([(number, first)], lines):  # noqa: B020 - begins with that line
            if not text:
                return
            if len(text) > LINE_BYTES_MAX:
                while text and not text.endswith(b"\n"):
                    text = file.readline(1 << 20)
                problem = f"It is longer than {LINE_BYTES_MAX >> 20} MiB; split the conversation."
                yield Entry(f"line {number}", None, problem)
            elif text.strip():
                yield parse_entry(f"line {number}", text)

    def _document(self, text: bytes) -> Iterator[Entry]:
        if len(text) > DOCUMENT_BYTES_MAX:
            raise CannotStart(
                f"The file is one JSON value of more than {DOCUMENT_BYTES_MAX >> 30} GiB. Import"
                " the output of `jq -cn --stream 'fromstream(1|truncate_stream(inputs))'`."
            )
        try:
            elements = _ELEMENTS.decode(without_lone_surrogates(text))
        except (msgspec.DecodeError, RecursionError):
            yield parse_entry("the file", text)
            return
        for number, element in enumerate(elements, 1):
            self._share = number / len(elements)
            yield parse_entry(f"conversation {number}", bytes(element))


@contextmanager
def open_conversations(name: str) -> Iterator[ConversationFile]:
    """Open a file, or standard input for `-`. Its first bytes decide how it is read. Raises
    `CannotStart` if the file cannot be read."""
    if name == "-":
        with open(sys.stdin.fileno(), "rb", closefd=False) as stdin:
            yield ConversationFile(stdin, None)
        return
    path = Path(name)
    if path.is_dir():
        raise CannotStart(f"{name} is a folder. Give a file, such as its conversations.json.")
    try:
        with path.open("rb") as file:
            yield ConversationFile(file, path.stat().st_size if file.seekable() else None)
    except OSError as error:
        raise CannotStart(f"{name} cannot be read: {error.strerror}.") from error


def parse_entry(location: str, text: bytes) -> Entry:
    """Parse the JSON of one conversation."""
    try:
        record = msgspec.json.decode(without_lone_surrogates(text))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return Entry(location, None, f"It is not JSON: {error}.")
    try:
        return Entry(location, parse_record(record))
    except InvalidRecord as error:
        return Entry(location, None, str(error))


def _begins_document(line: bytes) -> bool:
    start = line.strip()
    return start.startswith(b"[") or start == b"{"


def _unless_foreign(entries: Iterator[Entry]) -> Iterator[Entry]:
    """The same entries, or one error in place of a problem for each line of another kind of
    file."""
    first: list[Entry] = []
    for entry in entries:
        first.append(entry)
        if entry.conversation is not None or len(first) == PROBLEMS_FIRST_MAX:
            break
    if first and first[-1].conversation is None:
        raise CannotStart(
            f"No conversation was found, and nothing was imported. In {first[0].location}:"
            f' {first[0].problem}\nGive lines like {{"messages": […]}}, a ShareGPT file, or an'
            " export of ChatGPT or Claude (the ZIP archive or its conversations.json)."
        )
    yield from first
    yield from entries


def _with_distinct_ids(entries: Iterator[Entry]) -> Iterator[Entry]:
    """Number the repetitions of a conversation without an id, so that each gets a context."""
    seen: Counter[str] = Counter()
    for entry in entries:
        found = entry.conversation
        if found is not None and not found.has_own_id:
            seen[found.id] += 1
            if seen[found.id] > 1:
                found = replace(found, id=f"{found.id}-{seen[found.id]}")
        yield Entry(entry.location, found, entry.problem)
