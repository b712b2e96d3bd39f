"""Ids that say where their object is stored, so that a gateway needs no index.

    msg_  CCCCCCCCCCCCCC  DDDDDDDD  NNNNNNNN  0
          chain           digest    nonce     position in the response

In the ids of a response and its output, the digest is that of the input that the client sent, and
of the nonce. So a client that sends a whole history again names the place where it goes on. Whoever
holds an id, and an API key for its chain, may read what it names. A call's id stays below OpenAI's
limit of 40 characters.

Ids outlive the erasure of their messages. So a part that is made from text comes from a `Hasher`.
"""

import re
import secrets
import string
from hashlib import blake2b
from typing import NamedTuple

import msgspec

CHAIN_CHARS, DIGEST_CHARS = 14, 8
INPUT, ADDED = "0" * DIGEST_CHARS, "1" * DIGEST_CHARS
"""In place of the nonce: the input of a response, and an item that was added to a conversation."""

_DIGITS = string.digits + string.ascii_letters
_CHAIN = re.compile(f"conv_([0-9A-Za-z]{{{CHAIN_CHARS}}})")
_ITEM = re.compile(
    f"[a-z]+_([0-9A-Za-z]{{{CHAIN_CHARS}}})([0-9A-Za-z]{{8}})([0-9A-Za-z]{{8}})(\\d*)"
)
_PREFIXES = {
    "reasoning": "rs",
    "function_call": "fc",
    "function_call_output": "fco",
    "custom_tool_call": "ctc",
    "custom_tool_call_output": "ctco",
    "tool_search_call": "tsc",
    "tool_search_output": "tso",
    "additional_tools": "at",
    "agent_message": "amsg",
    "compaction": "cmp",
    "call": "call",
}


class Hasher:
    """Makes hashes of users' text that nobody without the secret can compare with a guess. It is
    keyed BLAKE2b (RFC 7693, section 2.9)."""

    def __init__(self, secret: bytes) -> None:
        self._key = blake2b(secret, digest_size=32).digest()

    def scoped(self, scope: object) -> "Hasher":
        """A hasher whose results differ for each JSON value `scope`, such as a tenant or a user."""
        return Hasher(self._key + msgspec.json.encode(scope, order="sorted"))

    def short(self, data: bytes) -> str:
        """`DIGEST_CHARS` letters and digits."""
        digest = blake2b(data, digest_size=8, key=self._key).digest()
        return _base62(int.from_bytes(digest), DIGEST_CHARS)

    def long(self, data: bytes) -> str:
        """24 hexadecimal digits."""
        return blake2b(data, digest_size=12, key=self._key).hexdigest()


class Group(NamedTuple):
    """What the ids of one response, or of one batch of items, have in common."""

    chain: str
    """The id of the context, which is also that of a conversation."""
    digest: str
    nonce: str

    @classmethod
    def of_response(cls, chain: str, input_digest: str, nonce: str) -> "Group":
        """`input_digest` comes from a `Hasher`. With the nonce, equal inputs get different digests,
        so nobody can confirm a guess by sending it."""
        return cls(chain, digest_text(f"{input_digest}{nonce}".encode()), nonce)

    def answers(self, input_digest: str) -> bool:
        """Whether this is the group of a response to that input."""
        return self == Group.of_response(self.chain, input_digest, self.nonce)

    @property
    def response_id(self) -> str:
        return f"resp_{self._body}"

    @property
    def is_response(self) -> bool:
        return self.nonce not in (INPUT, ADDED)

    def item_id(self, kind: str, position: int) -> str:
        """`kind` is the type of an item, or `call` for a `call_id`."""
        return f"{_PREFIXES.get(kind, 'msg')}_{self._body}{position}"

    @property
    def _body(self) -> str:
        return self.chain.removeprefix("conv_") + self.digest + self.nonce


def new_chain() -> str:
    return f"conv_{random_text(CHAIN_CHARS)}"


def is_chain(name: str) -> bool:
    return _CHAIN.fullmatch(name) is not None


def group_of(name: object) -> Group | None:
    """None for an id that no gateway has made."""
    found = _ITEM.fullmatch(name) if isinstance(name, str) else None
    return None if found is None else Group(f"conv_{found[1]}", found[2], found[3])


def random_text(chars: int = DIGEST_CHARS) -> str:
    return _base62(secrets.randbits(8 * chars), chars)


def digest_text(data: bytes) -> str:
    """A hash without a secret. It is only for ids and keys, never for the text of a user."""
    return _base62(int.from_bytes(blake2b(data, digest_size=8).digest()), DIGEST_CHARS)


def _base62(number: int, chars: int) -> str:
    return "".join([_DIGITS[number // 62**place % 62] for place in range(chars)])
