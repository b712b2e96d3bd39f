"""Notices what a table's rows have that a model should not get.

A window passes unknown fields on, as the store does, because providers add new ones.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from context_windows.errors import InvalidRequest
from context_windows.formats.message_fields import KNOWN_FIELDS
from context_windows.preparation.new_messages import ROLES, MessageBody

_FIELDS = KNOWN_FIELDS | {*MessageBody.__struct_fields__}
_ROLES = (*ROLES, "function", "model", None)


def row_warnings(messages: Sequence[Any]) -> Iterator[str]:
    """One each for the first unknown field, unknown role, and text that is counted as 0. Raises
    `InvalidRequest` for bytes in place of a text, which JSON would turn into base64."""
    has_field = has_role = has_zero = False
    for at, row in enumerate(messages):
        if not isinstance(row, dict) or "role" not in row:
            continue
        if isinstance(row.get("content"), bytes | bytearray | memoryview):
            field = f"messages[{at}].content"
            raise InvalidRequest(f"{field} is bytes; decode it to a text.", field=field)
        if not (has_role or row["role"] in _ROLES):
            has_role = True
            yield (
                f"messages[{at}] has the role {row['role']!r}, so it is sent as a user's message."
                " The roles are user, assistant, system, developer and tool."
            )
        if not has_zero and row.get("token_count") == 0 and row.get("content"):
            has_zero = True
            yield (
                f"messages[{at}] has a token_count of 0, which replaces our count, so the window"
                " may be too large. Leave that column out, or give None."
            )
        if not (has_field or _FIELDS.issuperset(row)):
            names = [str(name) for name in row if name not in _FIELDS and row[name] is not None]
            if has_field := bool(names):
                yield (
                    f"messages[{at}] has fields that no format has: {', '.join(names)}. They are"
                    " counted, and the provider may get them. Leave such columns out, or put them"
                    ' into "metadata".'
                )
