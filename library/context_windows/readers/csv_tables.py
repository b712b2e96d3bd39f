"""Reads the rows of a CSV file, as spreadsheets and database tools save it."""

import csv
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from context_windows.readers.rows import (
    CHAT_IDS,
    SPEAKERS,
    TEXTS,
    InvalidRecord,
    column,
    folded,
    without_repeats,
)
from context_windows.readers.text import NOT_UTF8

TITLE_LINES_MAX = 10
"""Maximum number of lines before the header."""
TITLE_CELLS_MAX = 2
"""A line with more values may be a row, so it is not skipped as a title."""
HEADER_BYTES_MAX = 16 * 1024
CELL_CHARS_MAX = (2 << 30) - 1

SEPARATORS = "\t;|,"
"""In order of preference, because a column's name is most likely to contain a comma."""
NULLS = ("NULL", "\\N")
"""How database tools write a missing value. As the text of a message, these are kept."""


@dataclass(frozen=True, slots=True)
class Header:
    position: int
    """The number of lines before the header."""
    names: list[str]
    separator: str
    has_spaces: bool
    """Whether a space follows each separator."""


class InvalidRow(Exception):
    def __init__(self, position: int, problem: str) -> None:
        super().__init__(problem)
        self.position = position
        """The number of lines before the invalid line."""


def find_header(lines: Iterable[bytes]) -> Header | None:
    """Return the first of a file's first lines that names the columns of a table of messages."""
    sniffer = csv.Sniffer()
    sniffer.preferred = [*SEPARATORS]
    for position, line in enumerate(islice(_split(lines), TITLE_LINES_MAX + 1)):
        if line.lstrip().startswith(b"{"):
            break
        if len(line) > HEADER_BYTES_MAX:
            continue
        text = line.decode(errors="replace")  # `read_rows` reports a wrong encoding.
        try:
            dialect = sniffer.sniff(text.strip("\r\n"), SEPARATORS)
            separator, has_spaces = dialect.delimiter, dialect.skipinitialspace
            [cells] = csv.reader([text], delimiter=separator, skipinitialspace=has_spaces)
        except csv.Error:
            continue
        names = [cell.strip() or f"column {number}" for number, cell in enumerate(cells, 1)]
        row = dict.fromkeys(names, "")
        if column(row, CHAT_IDS) or (column(row, SPEAKERS) and column(row, TEXTS)):
            return Header(position, names, separator, has_spaces)
    return None


def read_rows(
    lines: Iterable[bytes], header: Header, notes: Counter[str]
) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield each row of the file's `lines`, after the position of its last line. Missing values are
    dropped, except in the column with the message's text.

    Counts in `notes` how the file was interpreted. Raises `InvalidRow`.
    """
    csv.field_size_limit(CELL_CHARS_MAX)
    texts = _decoded(_split(lines))
    for position, title in enumerate(islice(texts, header.position)):
        [cells] = csv.reader([title], delimiter=header.separator)
        if (filled := sum(map(bool, cells))) > TITLE_CELLS_MAX or filled >= len(header.names):
            raise InvalidRow(position, "It comes before the header, but may be a row.")
        notes["Lines before the header, skipped"] += 1
    reader = csv.reader(
        texts, delimiter=header.separator, skipinitialspace=header.has_spaces, strict=True
    )
    try:
        header_cells = next(reader)
        text_name = folded(column(dict.fromkeys(header.names, ""), TEXTS))
        has_repeats = len({*map(folded, header.names)}) < len(header.names)
        for cells in reader:
            if not any(map(str.strip, cells)):
                continue
            if len(cells) != len(header.names):
                raise csv.Error(f"{len(cells)} values for {len(header.names)} columns")
            if [cells[0].removeprefix("\ufeff"), *cells[1:]] == header_cells:
                notes["Repeated headers, skipped"] += 1
                continue
            pairs = zip(header.names, cells, strict=True)
            row = without_repeats(pairs) if has_repeats else dict(pairs)
            yield header.position + reader.line_num - 1, _present(row, text_name, notes)
    except csv.Error as error:
        problem = f"It is not CSV with the separator {header.separator!r}: {error}."
        raise InvalidRow(header.position + reader.line_num - 1, problem) from None
    except InvalidRecord as error:
        raise InvalidRow(header.position + reader.line_num - 1, str(error)) from None


def _split(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Also end lines at a lone carriage return, as Excel's format for the Macintosh does."""
    return (part for line in lines for part in line.splitlines(keepends=True))


def _decoded(lines: Iterable[bytes]) -> Iterator[str]:
    for position, line in enumerate(lines):
        try:
            yield line.decode()
        except UnicodeDecodeError:
            raise InvalidRow(position, NOT_UTF8) from None


def _present(row: dict[str, str], text_name: str, notes: Counter[str]) -> dict[str, str]:
    """Return the row without its missing values. Raises `InvalidRecord` if the chat's id is one."""
    present = {}
    for name, value in row.items():
        if folded(name) == text_name or (value and value not in NULLS):
            present[name] = value
        elif value:
            notes[f"Values {value} read as missing"] += 1
    if (name := column(row, CHAT_IDS)) and not column(present, CHAT_IDS):
        raise InvalidRecord(
            f"`{name}` is {row[name] or 'empty'}, so the row belongs to no chat. Fill it in, or"
            " leave such rows out."
        )
    return present
