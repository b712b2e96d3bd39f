"""Finds the identifiers in a message.

    find_identifiers({"type": "text", "text": "Order A-1042 is late."}, "user")
    # [Found(key="id", value="A-1042", ...)]

An identifier is a value that a model must repeat exactly and cannot derive: an id, a code, a path,
a URL, an e-mail address, a date, a name in code. Short values in JSON, such as a name or a status,
rank below them.

Invariants: all patterns are ASCII, so the result does not depend on the version of Unicode; a value
has no line break and no markup, and at most three words; the time for a part is bounded.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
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
TEXT_CHARS_MAX = 16_384
"""Of a longer text only the beginning and the end are searched."""
WHOLE_CHARS_MAX, ENDS_CHARS = 1_500, 400
"""A longer string in a call or a result is usually a file or a log, which the model can read again.
Only so many characters of its beginning and its end together are searched."""
JSON_CHARS_MAX = 131_072
"""A longer string is searched as text, also if it is JSON."""
STRING_CHARS_MAX = 49_152
"""The search of one part's JSON ends after so many characters of its strings."""
VALUES_MAX = 2_000
"""Maximum number of JSON values that are read in one part."""
NESTING_MAX = 32
FOUND_MAX = 400
"""Maximum number of identifiers that one part gives."""

EXACT, CODE, WORD = 8, 4, 2
"""The strength of a value: an id, a path or an address; a date, a number or a code of letters; a
name in code or any other short value."""


class Found(NamedTuple):
    """A value in a part."""

    key: str
    """Its name in JSON. In a text, its kind: `id`, `path` and so on."""
    value: str
    strength: int
    is_named: bool
    """Whether the key is a name."""
    is_output: bool = False
    """Whether a tool has returned it. A person or a model chose all others."""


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
"""In snake case or in camel case."""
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
    """The identifiers in a call, a result, a user's text or a model's code, each once."""
    found: dict[Found, None] = {}
    for each in _in_part(part, role):
        found[each] = None
        if len(found) == FOUND_MAX:
            break
    return list(found)


def count_identifiers(part: Mapping[str, Any], role: str, count: Callable[[str], int]) -> bytes:
    """`PartInfo.identifier_tokens`: `count_pair` for each of `find_identifiers`, in two bytes.
    0 stands for a cost that a byte does not hold."""
    count = cache(count)  # Keys repeat.
    pairs = [count_pair(each.key, each.value, count) for each in find_identifiers(part, role)]
    return bytes([cost if cost < 256 else 0 for pair in pairs for cost in pair])


def found_costs(found: Found, position: int, counted: bytes) -> tuple[int, int]:
    """`count_pair` for the identifier at this position of its part: from `counted`, the result of
    `count_identifiers`, or else upper bounds."""
    pair = counted[2 * position : 2 * position + 2]
    if len(pair) == 2 and all(pair):
        return pair[0], pair[1]
    return count_pair(found.key, found.value)


def _in_part(part: Mapping[str, Any], role: str) -> Iterator[Found]:
    kind = part_kind(part)
    if kind == TEXT and role in ("user", "tool"):
        yield from in_text(part["text"])
    elif kind == TEXT and role == "assistant":  # Some agents write their commands so.
        yield from in_text(" ".join(_FENCE.split(part["text"][: 2 * TEXT_CHARS_MAX])[1::2]))
    if kind in (CALL, CALL_AND_RESULT):
        yield from _in_json(part.get("input"))
    if kind in (RESULT, CALL_AND_RESULT):
        for found in _in_json(stored_output(part)):
            yield found._replace(is_output=True)


def in_text(text: str, chars_max: int = TEXT_CHARS_MAX) -> Iterator[Found]:
    """The values in a text that their shape shows to be identifiers."""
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
        # Without the two words that the cut may have split.
        half = chars_max // 2
        text = f"{text[:half].rpartition(' ')[0]} {text[-half:].partition(' ')[2]}"
    # No pattern accepts an ordinary word, and it is much faster to remove them than to search them.
    words = text.split(" ")
    return " ".join(["" if word.isalpha() and word.islower() else word for word in words])


def _id_strength(word: str) -> int:
    """0 for an ordinary word, and for a quantity such as `20th` or `1.5GB`."""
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
    """The value of a string that is a JSON object or array; else the string."""
    if len(text) > JSON_CHARS_MAX or not text.lstrip(" \t\r\n").startswith(("{", "[")):
        return text
    # The decoder's own limit of depth differs between replicas.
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
    """The members of the object at `key`, each with the key under which its values are listed."""
    if value.get("type") == "text" and "text" in value:
        yield key, value["text"]  # a block of content
    elif value.keys().isdisjoint(MIME_FIELDS) or not ("data" in value or "blob" in value):
        for name, each in islice(value.items(), VALUES_MAX):
            if not _KEY.fullmatch(name) or _DIGITS.search(name) or "/" in name or "@" in name:
                yield key, name  # a map by id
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
