"""Masks passwords and API keys in a text, so that they are not copied into a user's other chats.

    masked("My password is hunter2.")    # "My password is [secret]."

It looks for strings shaped like keys, and for unusual words near "password" in several languages.
Secret scanners for source code do not work on prose: detect-secrets 1.5.0, for example, needs a
quoted assignment.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import islice, pairwise
from typing import Final

MASK: Final = "[secret]"

_PLACEHOLDER: Final = "\ud800"
"""A temporary marker for each secret found in a text, replaced by "[secret]" at the end. This
character is invalid in stored text, so it cannot clash with real content."""

SECRETS_MAX: Final = 64
"""If a text contains more than this many passwords or keys, the whole text is replaced by
"[secret]"."""

LABELS_MAX: Final = 1000
"""If a text mentions words like "password" more than this many times, the whole text is treated as
secret. Looking for a password near each mention would take too long."""

NEAR_CHARS: Final = 80
"""How many characters before and after a word like "password" are searched for the password
itself."""

_PASSWORD: Final = re.compile(
    r"pass ?(?:word(?!less)s?|phrase|code)|passwd|(?<![a-z])pwd?(?![a-z])|(?:pass|kenn)wort"
    r"|contraseña|mot de passe|\bsenha|wachtwoord|lösenord|hasło|şifre\w{0,3}|парол[ья]|密码|密碼"
    r"|パスワード|비밀번호|รหัสผ่าน|पासवर्ड|كلمة (?:المرور|السر)|(?:seed|recovery) phrase",
    re.IGNORECASE,
)
_CLAUSE: Final = r"([^\n\u3002<]{1,200}?)(?=[.!?,;]?\s{0,20}+$|[.!?,;]\s|[\u3002\n<])"
_ASSIGNED: Final = re.compile(
    r"(?: (?:for|of|on|at|to|für|de|du|от)(?: [^\s:=]{1,200}){1,4}?)?"
    r"(?:\W{0,2}?[:=>\uff1a是は는]|\S{0,8}? ?คือ| (?:is|was|ist|lautet|es|est|é|är|-|—)[ :]"
    r"|(?<=[^\0-\xff]) (?=\S{1,200}+(?: है)?\W{0,80}+$)| to (?=\S{1,200}+\W{0,80}+$))"
    r"\s*+(?:now )?" + _CLAUSE,
    re.IGNORECASE,
)
"""Captures the value that follows a word for "password", such as "hunter2" in "my password is
hunter2", in several languages."""
_NAMED_AFTER: Final = re.compile(r"\b(\w++) is (?:my|our|the)(?: \w+)? $")
_QUOTED: Final = re.compile(r"""(?<!\w)["'`“„«]([^\n"'`”“»]{4,80})["'`”“»](?!\w)""")
_WORD: Final = re.compile(r"""[^\s"'`(),;:=\u0e00-\U0010ffff]{4,}""")
_ODD: Final = re.compile(r"\d|[a-z][A-Z]|[@#$%^&*_+~]|[!?]\w|\w-\w+-\w")
"""Matches signs that a word may be a password, such as digits, symbols or mixed case."""

_IN_NAME: Final = re.compile(r"(?<=\b\d)P")
"""Matches the "P" in "1Password", so that the secret detector does not mistake this product name
for the word "password"."""
_TOPIC: Final = re.compile(
    r"(?<=s)\b(?![\"']? ?[:=]| are| were)"
    r"|[ -](?:manager|vault|polic[yi]|hash|generator|rule|field|strength)",
    re.IGNORECASE,
)
"""Recognizes harmless mentions of a word like "password", so that they are not treated as
introducing a secret. It matches right after the word, as at " manager" in "password manager"."""
_NAME: Final = re.compile(r"\d?[A-Za-z]+[.!?]?")
"""Matches words that could be product names, such as "KeePassXC" or "iCloud". It helps the password
detector avoid false alarms."""
_BEFORE_PLACE: Final = re.compile(
    r"\b(?:in|into|inside|on|at|of|for|via)(?: (?:an?|the|my|our|his|her|their))? $", re.IGNORECASE
)
_BEFORE_VALUE: Final = re.compile(r"(?:\b(?:is|are|was|were) |[:=] ?)$")

_SHAPED: Final = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----([^-]{20,})"
    r"|(?:://|-u )[^\s:/@]{1,80}:([^\s@/]{3,200})(?=@|\s|$)(?<!:\d\d\d\d)(?<!:\d{5})"
    r"|Authorization: \w+ (\S{8,})"
    r"|(?i:(?:[_ -]key|secret|token|_pass|\bpin|wi-?fi code)\w{0,20}(?: number| code)?"
    r"""(?:["']? ?[:=] ?| is )["']?)((?=\S{0,200}?(?:\d|[a-z][A-Z]))[^\s"',;]{4,200})"""
)
_RUN: Final = re.compile(r"(?<![\w+-])[\w+-]{16,}+", re.ASCII)
_ISSUED: Final = re.compile(
    r"sk[-_]|A[KS]IA|gh[pousr]_|github_pat_|xox[a-z]-|AIza|glpat-|hf_|cs_|eyJ"
)
"""Matches the prefixes of well-known API keys and tokens, such as `sk-` and `ghp_`."""
_RANDOM_CHARS_MIN, _CHANGES_MIN = 20, 5


def secrets_in(text: str) -> set[str]:
    """Return the strings in a text that look like passwords or API keys. The search stops once it
    has more than `SECRETS_MAX`."""
    found = set[str]()
    for secret in _candidates(text):
        if len(secret := secret.strip(" .\n")) >= 3:
            found.add(secret)
        if len(found) > SECRETS_MAX:
            break
    return found


def masked(text: str, known: Collection[str] = ()) -> str:
    """Replace the passwords and API keys found in a text, and any strings in `known`, by
    "[secret]"."""
    if len(own := secrets_in(text)) > SECRETS_MAX:
        return MASK
    # Longest first, so that a secret that contains another is masked completely.
    for secret in sorted({*own, *known}, key=lambda each: (-len(each), each)):
        # With MASK inserted at once, a later secret such as "ret" would match inside it.
        text = text.replace(secret, _PLACEHOLDER)
    return text.replace(_PLACEHOLDER, MASK)


def all_masked(texts: Sequence[str]) -> list[str]:
    """Replace the passwords and keys in consecutive messages by "[secret]".

    The messages are examined together, because one may ask for a password, the next give it, and a
    third repeat it.
    """
    seams = [f"{one[-NEAR_CHARS:]} {other[:NEAR_CHARS]}" for one, other in pairwise(texts)]
    asked = [seam for seam, one in zip(seams, texts, strict=False) if one.endswith(("?", ":"))]
    secrets = sorted({each for text in (*texts, *asked) for each in secrets_in(text)})
    return [masked(text, secrets[:SECRETS_MAX]) if secrets else text for text in texts]


def _candidates(text: str) -> Iterator[str]:
    yield from ("".join(shaped.groups("")) for shaped in _SHAPED.finditer(text))
    yield from (run[0] for run in _RUN.finditer(text) if _is_key(run[0]))
    labels = list(islice(_PASSWORD.finditer(text), LABELS_MAX + 1))
    if len(labels) > LABELS_MAX:
        yield text
        return
    for label in labels:
        yield from _near_label(text, *label.span())


def _near_label(text: str, start: int, end: int) -> Iterator[str]:
    """Yield the strings that may be passwords near `text[start:end]`, which is a word such as
    "password"."""
    is_product = bool(_IN_NAME.match(text, start))
    is_topic = is_product or bool(_TOPIC.match(text, end))
    before = text[max(0, start - NEAR_CHARS) : start]
    if not is_product and (value := _ASSIGNED.match(text, end)):
        yield value[1]
    if not is_topic:
        yield from (word for word in _NAMED_AFTER.findall(before) if len(word) > 5)
    for near in before, text[end : end + NEAR_CHARS]:
        yield from _QUOTED.findall(near)
        for word in _WORD.finditer(near):
            if _ODD.search(word[0]) and not _is_name(word, is_topic):
                yield word[0]


def _is_name(word: re.Match[str], is_topic: bool) -> bool:
    """Return whether a word that looks like a password is only a name, and so need not be redacted.
    An example is "iCloud" in "my passwords are in iCloud".

    `is_topic` is true if the surrounding text is about passwords in general.
    """
    before, after = word.string[: word.start()][-16:], word.string[word.end() :]
    is_spelled = bool(_NAME.fullmatch(word[0]))
    if _BEFORE_VALUE.search(before) or after.startswith(" as "):
        # It stands where a password would, as in "Her password manager is LastPass."
        return is_topic and is_spelled and "Pass" in word[0]
    if is_spelled and _IN_NAME.match(word[0], 1):
        return True
    # Any one of these signs also occurs with real passwords, so two are needed.
    return is_topic + is_spelled + bool(_BEFORE_PLACE.search(before)) >= 2


def _is_key(run: str) -> bool:
    """Return whether a string looks like an API key: it has a known prefix, or alternates between
    letters and digits more often than identifiers do."""
    if _ISSUED.match(run):
        return not run.islower() or any(map(str.isdigit, run))
    piece = max(re.split("[_-]", run[:200]), key=len)
    changes = sum([one.isdigit() != other.isdigit() for one, other in pairwise(piece)])
    return len(piece) >= _RANDOM_CHARS_MIN and changes >= _CHANGES_MIN
