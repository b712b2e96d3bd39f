"""Whom a message is for: the model, the page, both or neither."""

from collections.abc import Mapping
from typing import Any, Final, Literal, get_args

AUDIENCE: Final = "audience"
"""The metadata field with an `Audience`. Without it, a system message is for the model, and any
other for both."""

WITHDRAWN: Final = "withdrawn"
"""The metadata field with the reason, for the user, why an app has taken a message back."""

Audience = Literal["both", "model", "page", "none"]

AUDIENCES: Final = get_args(Audience)


def audience_of(role: str, metadata: Mapping[str, Any]) -> Audience:
    """Return whom a message was written for. Hiding it later takes only the model away."""
    given: Audience | None = metadata.get(AUDIENCE)
    if given is not None and given in AUDIENCES:
        return given
    return "model" if role in ("system", "developer") else "both"


def is_for_page(message: Mapping[str, Any]) -> bool:
    """Whether the people in a chat may read a stored message. A question that was rejected stays
    for them to see."""
    if type(message["metadata"].get(WITHDRAWN)) is str and message["role"] != "user":
        return False
    return audience_of(message["role"], message["metadata"]) in ("both", "page")


def is_for_model(role: str, metadata: Mapping[str, Any]) -> bool:
    return audience_of(role, metadata) in ("both", "model")
