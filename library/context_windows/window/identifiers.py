"""Finds the identifiers in a message, so that a window can keep them after removing the message.

    find_identifiers({"type": "text", "text": "Order A-1042 is late."}, "user")
    # [Found(key="id", value="A-1042", ...)]

An identifier is a value that a model must repeat exactly and cannot derive: an id, a code, a path,
a URL, an e-mail address, a date or a name in code. Other short values in JSON, such as a person's
name or a status, are found too, but rank lower.

Invariants: all patterns are ASCII, so the result does not depend on the version of Unicode; a value
contains no line break, no markup and at most three words; the time to search a part is bounded.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from context_windows.messages.file_stubs import SIGN
from context_windows.messages.media import MIME_FIELDS
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    RESULT,
    TEXT,
    part_kind,
    stored_output,
)
from context_windows.window.list_entries import count_pair

VALUE_CHARS_MAX, NAME_CHARS_MAX = 200, 64
"""Length limits in characters for the values that a window keeps from removed messages:
`VALUE_CHARS_MAX` for ids, paths and URLs, and `NAME_CHARS_MAX` for names in code such as
`user_id`."""
TEXT_CHARS_MAX = 16_384
"""Maximum number of characters of a message's text that are searched for ids, paths and URLs. In
longer text, only the beginning and the end are searched."""
WHOLE_CHARS_MAX, ENDS_CHARS = 1_500, 400
"""Limits for searching a string in a tool call or result for ids and paths.

A string of up to `WHOLE_CHARS_MAX` characters is searched completely. A longer string is usually a
file or a log that the model can read again, so only `ENDS_CHARS` characters are searched, half at
each end.
"""
JSON_CHARS_MAX = 131_072
"""Maximum length of a string that is parsed as JSON when it is searched for ids and paths. A longer
string is searched as plain text."""
STRING_CHARS_MAX = 49_152
"""Maximum number of characters that are searched for ids and paths in one tool call or result,
summed over all its JSON strings."""
VALUES_MAX = 2_000
"""Maximum number of JSON values that are searched for ids and paths in one tool call or result."""
NESTING_MAX = 32
"""Maximum depth to which nested JSON is searched for ids and paths."""
FOUND_MAX = 400
"""Maximum number of identifiers, such as ids and paths, that are extracted from one message
part."""

EXACT, CODE, WORD = 8, 4, 2
"""Scores for how important it is to keep a value after its message is evicted. `EXACT` (8) is for
ids, paths and addresses. `CODE` (4) is for dates, four-digit numbers and uppercase codes. `WORD`
(2) is for names in code and other short values."""


class Found(NamedTuple):
    """An identifier, such as an order id, a path or a URL, that was found in a message."""

    key: str
    """The label for the identifier: the name of the JSON field in which it was found, or a category
    such as `id` or `path` if it was found in plain text."""
    value: str
    strength: int
    """How important it is to keep the identifier after its message is evicted: `EXACT` (highest,
    for ids and paths), `CODE` (for dates and codes) or `WORD` (lowest, for names)."""
    is_named: bool
    """Whether `key` is the name of a JSON field, rather than a kind such as `path`."""
    is_output: bool = False
    """Whether the value comes from a tool result. Otherwise a person or a model wrote it."""


_IN_TEXT = re.compile(
    r"""(?<![\w@%+./\\-])(?:
      (?P<url>[a-z][a-z0-9+]{1,11}://[\w.~:/?\#@!$&*+,;=%-]*[\w/=])
    | (?P<email>[\w.%+-]{1,64}+@[\w-]{1,63}+(?:\.[\w-]{1,63}+){1,8})
    | (?P<date>\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d)?(?:\.\d{1,9})?(?:Z|[+-]\d\d:\d\d)?)?
        | \d\d?[./]\d\d?[./]\d{4} | \d{4}/\d\d/\d\d)(?![\w/-])
    | (?P<phone>\+\d{1,3}(?:[ -]?\d{2,4}){2,5})(?!\w)
    | (?P<path>[A-Za-z]:\\[\w.\\-]*\w
        | (?:~|\.\.?)?/[\w.@+-]++/[\w.@+/-]*\w
        | [\w.-]{1,100}+/[\w./-]{0,199}\w\.[A-Za-z][a-z0-9]{0,4}(?![\w/(]|\.\w)
        | [\w.-]{0,199}\w\.(?:[ch]|[ch]pp|cc|cs|css|csv|cfg|conf|docx?|env|gif|go|gz|html?|ini|ipynb
            |java|jpe?g|jsonl?|[cm]?[jt]sx?|kt|lock|log|lua|mdx?|mod|pdf|php|png|pptx?|proto|pyi?|rb
            |rs|rst|sh|sql|svg|swift|tar|tf|toml|tsv|txt|vue|xlsx?|xml|ya?ml|zip)(?![\w/(]|\.\w))
    | (?P<id>\#?[A-Za-z0-9]\w*+(?>[.:-]\w++)*+)
    )""",
    re.ASCII | re.VERBOSE,
)
_QUANTITY = re.compile(r"\d+(?:[.:]\d+)?(?:-?[a-z]+|[KMGT]i?B|[AP]M)?|\d\d:\d\d:\d\d", re.ASCII)
_NUMBER = re.compile(r"\d{4,}", re.ASCII)
_CAPITALS = re.compile(r"[A-Z]{3,}(?:[_-][A-Z]+)*")
_NAME = re.compile(
    r"(?<![\w\\])(?:_*[A-Za-z][A-Za-z0-9]*+(?>_++[A-Za-z0-9]++)++_*+|_*[A-Za-z][a-z0-9]++[A-Z]\w++)",
    re.ASCII,
)
"""Matches a name in code, in snake_case or camelCase."""
_FENCE = re.compile("```|~~~")
_DIGIT = re.compile(r"[0-9]")
_DIGITS = re.compile(r"[0-9].*[0-9].*[0-9]")
_LETTER = r"[^\x00-\x2b\x2c\x3b-\x3f\x5b-\x5e\x60\x7b-\xa0\u2000-\u206f]"
_SHORT = re.compile(rf"{_LETTER}{{1,32}}(?: {_LETTER}{{1,20}}){{0,2}}")
_TOKEN = re.compile(r"[\w.~:/?#@!$&*+=%\\-]+", re.ASCII)
_KEY = re.compile(rf"{_LETTER}{{1,40}}")
_ID_KEY = re.compile(
    r"(?:^|[_.-])(?i:id|ids|uuid|key|ref|code|number|no|sha|hash|port|pid|path|file|url)$"
    r"|[a-z](?:I[Dd]s?|Key|Ref|Code|Number|Path|Url)$",
    re.ASCII,
)
_VAGUE_KEYS = frozenset({"id", "name", "number", "code", "key", "value"})


def find_identifiers(part: Mapping[str, Any], role: str) -> list[Found]:
    """Return the distinct identifiers in a message part. Searches tool calls, tool results, the
    text of users and tools, and the code blocks in a model's text."""
    found: dict[Found, None] = {}
    for each in _in_part(part, role):
        found[each] = None
        if len(found) == FOUND_MAX:
            break
    return list(found)


def count_identifiers(found: Iterable[Found], count: Callable[[str], int]) -> bytes:
    """Count the tokens of the identifiers (ids, paths, URLs and so on) of a message part, so that
    compaction can later list the identifiers without running a tokenizer.

    Returns two bytes per identifier: the token counts of its label and of its value, or 0 for a
    count above 255. `count` returns the number of tokens in a string.
    """
    pairs = [count_pair(each.key, each.value, count) for each in found]
    return bytes([cost if cost < 256 else 0 for pair in pairs for cost in pair])


def found_costs(found: Found, position: int, counted: bytes) -> tuple[int, int]:
    """Return the token counts of an identifier's label and value.

    They are looked up at index `position` in `counted`, the counts that `count_identifiers` stored
    for the message part. If they are missing there, upper bounds are returned.
    """
    pair = counted[2 * position : 2 * position + 2]
    if len(pair) == 2 and all(pair):
        return pair[0], pair[1]
    return count_pair(found.key, found.value)


def _in_part(part: Mapping[str, Any], role: str) -> Iterator[Found]:
    kind = part_kind(part)
    if kind == TEXT and role in ("user", "tool"):
        yield from in_text(part["text"])
    elif kind == TEXT and role == "assistant":  # Some agents put commands in code blocks.
        yield from in_text(" ".join(_FENCE.split(part["text"][: 2 * TEXT_CHARS_MAX])[1::2]))
    if kind in (CALL, CALL_AND_RESULT):
        yield from _in_json(part.get("input"))
    if kind in (RESULT, CALL_AND_RESULT):
        for found in _in_json(stored_output(part)):
            yield found._replace(is_output=True)


def in_text(text: str, chars_max: int = TEXT_CHARS_MAX) -> Iterator[Found]:
    """Yield the values in plain text that look like identifiers, such as ids, paths and URLs."""
    text = _searchable_text(text, chars_max)
    taken: set[str] = set()
    for match in _IN_TEXT.finditer(text):
        value, kind = match[0], match.lastgroup or ""
        if value.isalpha() and not value.isupper():
            continue
        strength = _id_strength(value) if kind == "id" else CODE if kind == "date" else EXACT
        if strength and len(value) <= VALUE_CHARS_MAX and SIGN not in value:
            yield Found(kind, value, strength, False)
            taken.update([value] if kind == "id" else re.split("[/.]", value))
    for value in dict.fromkeys(_NAME.findall(text)):
        if value not in taken and len(value) <= NAME_CHARS_MAX and SIGN not in value:
            yield Found("name", value, WORD, False)


def _searchable_text(text: str, chars_max: int) -> str:
    """Return the text without its lowercase words, and without its middle if it is too long."""
    if len(text) > chars_max:
        # Also drop the two words that the truncation may have split.
        half = chars_max // 2
        text = f"{text[:half].rpartition(' ')[0]} {text[-half:].partition(' ')[2]}"
    # No pattern matches an ordinary word, and removing such words is faster than searching them.
    words = text.split(" ")
    return " ".join(["" if word.isalpha() and word.islower() else word for word in words])


def _id_strength(word: str) -> int:
    """Score how much a word looks like an id: `EXACT` for a word such as `A-1042`, and `CODE` for
    an uppercase word or a four-digit number. Returns 0 for an ordinary word or a quantity such as
    `1.5GB`."""
    if _DIGIT.search(word) is None:
        return CODE if _CAPITALS.fullmatch(word) else 0
    if _NUMBER.fullmatch(word):
        return EXACT if len(word) > 4 else CODE
    return 0 if len(word) < 3 or _QUANTITY.fullmatch(word) else EXACT


def _in_json(root: Any) -> Iterator[Found]:
    pending: list[tuple[str, Any, int]] = [("", root, 0)]
    chars, string_chars = 2 * JSON_CHARS_MAX, STRING_CHARS_MAX
    for _ in range(VALUES_MAX):
        if not pending or chars < 0 or string_chars <= 0:
            return
        key, value, nesting = pending.pop()
        if type(value) is str:
            chars -= min(len(value), JSON_CHARS_MAX)
            value = _decoded(value)
        if type(value) is str:
            string_chars -= min(len(value), WHOLE_CHARS_MAX)
            yield from _in_string(key, value)
        elif type(value) is int and _is_numeric_id(key, value):
            yield Found(key, str(value), EXACT, True)
        elif type(value) is list and nesting < NESTING_MAX:
            pending += [(key, each, nesting + 1) for each in value[:VALUES_MAX][::-1]]
        elif type(value) is dict and nesting < NESTING_MAX:
            pending += [(*field, nesting + 1) for field in _fields(key, value)][::-1]


def _is_numeric_id(key: str, number: int) -> bool:
    """Whether a JSON integer has a field name such as `id` or `port`, and at most 40 digits."""
    return _ID_KEY.search(key) is not None and abs(number) < 10**40


def _decoded(text: str) -> Any:
    """Parse a string that contains a JSON object or array. Any other string is returned unchanged,
    and so is JSON that is too long or too deeply nested."""
    if len(text) > JSON_CHARS_MAX or not text.lstrip(" \t\r\n").startswith(("{", "[")):
        return text
    # Check the depth here, because the decoder's recursion limit differs between replicas.
    depth = 0
    for bracket in re.findall(r'"(?>[^"\\]++|\\.)*+"?|([\[\]{}])', text):
        if bracket in ("[", "{"):
            depth += 1
            if depth > NESTING_MAX:
                return text
        elif bracket in ("]", "}"):
            depth -= 1
    try:
        return msgspec.json.decode(text)
    except msgspec.MsgspecError:
        return text


def _fields(key: str, value: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield (label, value) for the fields of a JSON object that should be searched for identifiers.

    The label is normally the field's name. `key`, the name of the object itself, qualifies vague
    names, as in `order.id`. An object that contains a file's data yields nothing.
    """
    if value.get("type") == "text" and "text" in value:
        yield key, value["text"]  # a text block in a tool's output
    elif value.keys().isdisjoint(MIME_FIELDS) or not ("data" in value or "blob" in value):
        for name, each in islice(value.items(), VALUES_MAX):
            if not _KEY.fullmatch(name) or _DIGITS.search(name) or "/" in name or "@" in name:
                yield key, name  # The field name is itself an id.
                yield key, each
            elif name in _VAGUE_KEYS and key and "." not in key:
                yield f"{key}.{name}", each
            else:
                yield name, each


def _in_string(key: str, text: str) -> Iterator[Found]:
    if not key or len(text) > VALUE_CHARS_MAX or SIGN in text or SIGN in key:
        yield from in_text(text, WHOLE_CHARS_MAX if len(text) <= WHOLE_CHARS_MAX else ENDS_CHARS)
        return
    found = list(in_text(text))
    if _ID_KEY.search(key) and _TOKEN.fullmatch(text):
        yield Found(key, text, EXACT, True)
    elif found and found[0].value == text:
        yield Found(key, text, found[0].strength, True)
    elif _SHORT.fullmatch(text) and not found and not _QUANTITY.fullmatch(text):
        yield Found(key, text, WORD, True)
    else:
        yield from found
