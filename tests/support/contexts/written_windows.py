"""Windows in a format without a node: written at once, and patched as the API's page says."""

import json
from typing import Any

import msgspec

from context_node.service.windows.written import Facts


def window_as(window: bytes, format: str, model: str | None, family: str | None = None) -> bytes:
    """The JSON of a window in the format `parts`, in another format. One call of the writer gets
    all messages, and nothing of the node's cache takes part."""
    if format == "parts":
        return window
    members = msgspec.json.decode(window)
    messages = members.pop("messages")
    facts = Facts(msgspec.json.encode(members), format, model, family)
    writer = facts.begin()
    step = writer.write(messages, settle_max=0)
    assert step is not None
    settled, rest = step.settled, step.rest
    request = {writer.list_name: [*settled.elements, *rest.elements]}
    omitted = [*settled.omitted, *rest.omitted, *facts.never_joined()]
    written = request | settled.members | rest.members | {"omitted": omitted}
    return msgspec.json.encode(written | json.loads(facts.encode(step)))


def patched(old: dict[str, Any], patch: dict[str, Any]) -> dict[str, Any]:
    """The window that a patch makes of the one whose base was sent."""
    window = {name: value for name, value in patch.items() if name not in ("keep", "base")}
    for name, count in patch["keep"].items():
        window[name] = old[name] if count is True else old[name][:count] + patch[name]
    return window
