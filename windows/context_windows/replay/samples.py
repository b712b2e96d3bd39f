"""Chooses the conversations of a replay from files and folders."""

import heapq
import random
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from context_windows.errors import InvalidFileError
from context_windows.readers import files
from context_windows.replay.recordings import count_calls

SUFFIXES = ".jsonl", ".json", ".csv", ".gz", ".zip"
"""Of the files that are read in a folder."""


class Chosen(NamedTuple):
    """A conversation, with the name of its file and the number of its model calls."""

    file: str
    chat: files.Conversation
    calls: int


class Sample:
    """Conversations with at least `calls_min` model calls each. Unless `calls_max` is None, they
    are drawn at random until they have so many calls together. The same files give the same
    sample. Standard error says what is left out."""

    def __init__(self, names: Sequence[str], calls_min: int, calls_max: int | None) -> None:
        self._named, self._calls_min, self._calls_max = names, calls_min, calls_max
        self._files = [each for name in names for each in _files_in(name)]
        self._left_out = Counter[str]()
        self.short = 0
        """The conversations with too few calls."""
        self.is_partial = False
        """Whether `calls_max` has left anything out. Both are known after the iteration."""

    def __iter__(self) -> Iterator[Chosen]:
        """Raises `InvalidFileError`."""
        chosen: Iterator[Chosen]
        if self._calls_max is None:
            chosen = (each for name in self._files for each in self._read(name))
        else:
            chosen = self._drawn(self._calls_max)
        for each in chosen:
            self._left_out += each.chat.left_out
            yield each
        for what, count in self._left_out.items():
            print(f"Left out: {count:,} {what}", file=sys.stderr)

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
        """A folder may have other files too, so only a file that was named must be readable."""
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
            print(f"Left out {name}: {error.message.splitlines()[0]}", file=sys.stderr)


def _files_in(name: str) -> list[str]:
    if name == "-" or not Path(name).is_dir():
        return [name]
    found = [each for each in Path(name).rglob("*") if each.suffix in SUFFIXES and each.is_file()]
    if not found:
        raise InvalidFileError(f"The folder {name} has no file that ends in {', '.join(SUFFIXES)}.")
    return sorted(map(str, found))
