"""Generates and parses the ids of responses and items. Each id contains the id of its stored chat.

    msg_  CCCCCCCCCCCCCC  DDDDDDDD  NNNNNNNN  0
          chat id         digest    nonce     position in the response

So an object can be fetched by its id alone, without a lookup table. The nonce makes the id unique.
In the ids of a response and its output, the digest is a hash of the request's input and the nonce.
It shows whether a client that resends its history has changed that input.

Anyone who has an id, and an API key with access to its chat, may read that object. The id of a tool
call stays below OpenAI's limit of 40 characters.

Ids remain after their messages are erased. So any part of an id that is derived from a user's text
must come from a `Hasher`, whose secret prevents guessing the text.
"""

import re
import secrets
import string
from hashlib import blake2b
from typing import NamedTuple

import msgspec

CHAIN_CHARS, DIGEST_CHARS = 14, 8
INPUT, ADDED = "0" * DIGEST_CHARS, "1" * DIGEST_CHARS
"""Markers inside an item's id which show that the model did not generate the item. They replace the
id's random part. `INPUT` marks a request's input, and `ADDED` marks an item that a client added
directly to a conversation."""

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
    """Hashes users' text with a secret, so that nobody without the secret can test a guess of the
    text against a hash. The algorithm is keyed BLAKE2b (RFC 7693, section 2.9)."""

    def __init__(self, secret: bytes) -> None:
        self._key = blake2b(secret, digest_size=32).digest()

    def scoped(self, scope: object) -> Hasher:
        """Return a new hasher whose secret also depends on `scope`, a JSON value such as a user's
        name. Equal data has different hashes in different scopes."""
        return Hasher(self._key + msgspec.json.encode(scope, order="sorted"))

    def short(self, data: bytes) -> str:
        """Return a keyed hash of `data` as `DIGEST_CHARS` letters and digits."""
        digest = blake2b(data, digest_size=8, key=self._key).digest()
        return _base62(int.from_bytes(digest), DIGEST_CHARS)

    def long(self, data: bytes) -> str:
        """Return a keyed hash of `data` as 24 hexadecimal digits."""
        return blake2b(data, digest_size=12, key=self._key).hexdigest()


class Group(NamedTuple):
    """The three components that all ids of one response, or of one batch of input items, share: the
    stored chat's id (`chain`), a hash of the input (`digest`), and a `nonce`."""

    chain: str
    """The id of the stored chat that contains the items. For a conversation, this is also the
    conversation id."""
    digest: str
    nonce: str

    @classmethod
    def of_response(cls, chain: str, input_digest: str, nonce: str) -> Group:
        """Build the components that the ids of a response and its output items share. `chain` is
        the id of the stored chat, and `input_digest` is a hash of the request's input."""
        # Mix the nonce into the digest, so that equal inputs get different digests. Otherwise
        # someone could confirm a guess of the input by sending it and comparing the ids.
        return cls(chain, digest_text(f"{input_digest}{nonce}".encode()), nonce)

    def answers(self, input_digest: str) -> bool:
        """Whether these ids belong to a response to the input with the hash `input_digest`."""
        return self == Group.of_response(self.chain, input_digest, self.nonce)

    @property
    def response_id(self) -> str:
        return f"resp_{self._body}"

    @property
    def is_response(self) -> bool:
        return self.nonce not in (INPUT, ADDED)

    def item_id(self, kind: str, position: int) -> str:
        """Return the id for the item at index `position` of the response or input batch.

        `kind` selects the id's prefix, such as `msg_`. Pass the item's type, or "call" to get the
        `call_id` of a tool call.
        """
        return f"{_PREFIXES.get(kind, 'msg')}_{self._body}{position}"

    @property
    def _body(self) -> str:
        return self.chain.removeprefix("conv_") + self.digest + self.nonce


def new_chain() -> str:
    return f"conv_{random_text(CHAIN_CHARS)}"


def is_chain(name: str) -> bool:
    return _CHAIN.fullmatch(name) is not None


def group_of(name: object) -> Group | None:
    """Parse the id of a response or an item. Returns None if it is not in the gateway's format."""
    found = _ITEM.fullmatch(name) if isinstance(name, str) else None
    return None if found is None else Group(f"conv_{found[1]}", found[2], found[3])


def random_text(chars: int = DIGEST_CHARS) -> str:
    return _base62(secrets.randbits(8 * chars), chars)


def digest_text(data: bytes) -> str:
    """Return a short hash of `data` that uses no secret. Never use it for users' text, because
    anyone could check a guess of the text against the hash."""
    return _base62(int.from_bytes(blake2b(data, digest_size=8).digest()), DIGEST_CHARS)


def _base62(number: int, chars: int) -> str:
    return "".join([_DIGITS[number // 62**place % 62] for place in range(chars)])
