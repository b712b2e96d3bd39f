"""Signatures of reasoning that say where they belong, as a provider's encrypted ones do.

The generator signs the reasoning of made-up answers, and the validator reads the signature again:

    signature = sign("claude-opus-5-5", thinking, before=seen(body))

A provider refuses a signature by another model, with another text, or behind another conversation.
Signatures of real providers say nothing here, and are not checked.
"""

import base64
import binascii
import json
from hashlib import sha256
from typing import Any, NamedTuple


class Signed(NamedTuple):
    """The content of a signature."""

    model: str
    text: str
    """Digest of the reasoning's text."""
    before: str | None = None
    """Digest of the request that the model answered; None if it is not known."""
    previous: str | None = None
    """Digest of the signature that stood last in it."""


def sign(model: str, text: str, before: str | None = None, previous: str | None = None) -> str:
    """A signature in base64 with the alphabet for addresses, which every SDK reads."""
    last = None if previous is None else digest(previous)
    fields = json.dumps(["validator", *Signed(model, digest(text), before, last)]).encode()
    return base64.urlsafe_b64encode(fields).decode()


def read(signature: str) -> Signed | None:
    """The content of a signature of `sign`; None for any other signature."""
    try:
        decoded = base64.b64decode(signature.replace("-", "+").replace("_", "/"), validate=True)
        fields = json.loads(decoded)
    except binascii.Error, ValueError:
        return None
    if not isinstance(fields, list) or fields[:1] != ["validator"]:
        return None
    return Signed(*fields[1:])


def digest(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value, sort_keys=True)
    return sha256(text.encode("utf-8", "replace")).hexdigest()[:12]
