"""Chooses which conversations to replay from the given files and folders."""

import heapq
import random
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from context_windows.errors import InvalidFileError
from context_windows.readers import files
from context_windows.readers.text import printable
from context_windows.replay.recordings import count_calls

SUFFIXES = ".jsonl", ".json", ".csv", ".gz", ".zip"
"""The extensions of the files that are read when a folder is given."""


class Chosen(NamedTuple):
    """A conversation chosen for replay, with its file's name and its number of model calls."""

    file: str
    chat: files.Conversation
    calls: int


class Sample:
    """An iterable of the conversations to replay, each with at least `calls_min` model calls.

    Conversations are drawn at random until they have `calls_max` calls in total; if that is None,
    all are used. The same files always give the same sample. Unreadable conversations and skipped
    content are reported on standard error.
    """

    def __init__(self, names: Sequence[str], calls_min: int, calls_max: int | None) -> None:
        self._named, self._calls_min, self._calls_max = names, calls_min, calls_max
        self._files = [each for name in names for each in _files_in(name)]
        self._left_out = Counter[str]()
        self.short = 0
        """The number of conversations skipped for having too few model calls. The count is final
        once the iteration has finished."""
        self.is_partial = False
        """Whether `calls_max` excluded any conversation or file. The value is final once the
        iteration has finished."""

    def __iter__(self) -> Iterator[Chosen]:
        """Yield the chosen conversations. Raises `InvalidFileError` if a file that the user named
        cannot be read."""
        chosen: Iterator[Chosen]
        if self._calls_max is None:
            chosen = (each for name in self._files for each in self._read(name))
        else:
            chosen = self._drawn(self._calls_max)
        for each in chosen:
            self._left_out += each.chat.left_out
            yield each
        for what, count in self._left_out.items():
            print(f"Left out: {count:,} {printable(what)}", file=sys.stderr)

    def _drawn(self, calls_left: int) -> Iterator[Chosen]:
        chance = random.Random(0)
        for name in chance.sample(self._files, len(self._files)):
            if calls_left <= 0:
                self.is_partial = True
                return
            kept: list[tuple[float, int, Chosen]] = []
            for number, each in enumerate(self._read(name)):
                heapq.heappush(kept, (chance.random(), number, each))
                calls_left -= each.calls
                while calls_left + kept[0][2].calls <= 0:
                    calls_left += heapq.heappop(kept)[2].calls
                    self.is_partial = True
            yield from (each for _, _, each in sorted(kept, key=lambda entry: entry[1]))

    def _read(self, name: str) -> Iterator[Chosen]:
        """Yield the file's conversations that have enough model calls. An unreadable file is an
        error only if the user named it, because a folder may contain unrelated files."""
        try:
            with files.open_conversations(name) as file:
                for entry in iter(file.next, None):
                    if (chat := entry.conversation) is None:
                        print(
                            f"Left out {name}, {entry.location}: {entry.problem}", file=sys.stderr
                        )
                    elif (calls := count_calls(chat)) < self._calls_min:
                        self.short += 1
                    else:
                        yield Chosen(name, chat, calls)
        except InvalidFileError as error:
            if name in self._named:
                raise
            print(f"Left out: {error.message.splitlines()[0]}", file=sys.stderr)


def _files_in(name: str) -> list[str]:
    if name == "-" or not Path(name).is_dir():
        return [name]
    found = [each for each in Path(name).rglob("*") if each.suffix in SUFFIXES and each.is_file()]
    if not found:
        raise InvalidFileError(f"The folder {name} has no file that ends in {', '.join(SUFFIXES)}.")
    return sorted(map(str, found))
