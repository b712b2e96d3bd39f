"""Windows in a format without a node: rendered at once, and patched as the API's page says."""

import json
from typing import Any

import msgspec

from context_node.service.windows.rendering import Variant, never_joined
from context_node.state.api.views import WindowMetadata
from context_windows.messages.parts import encode_json
from context_windows.window.preambles import Preamble

SETTINGS = ("instructions", "tools")


def window_as(
    window: bytes,
    format: str,
    model: str | None,
    family: str | None = None,
    *,
    has_marks: bool = True,
) -> bytes:
    """The JSON of a window in the format `parts`, in another format. One call of the writer gets
    all messages, and nothing of the node's cache takes part."""
    if format == "parts":
        return window
    fields = msgspec.json.decode(window)
    messages = fields.pop("messages")
    settings: dict[str, Any] = {
        name: encode_json(fields.pop(name)) for name in SETTINGS if name in fields
    }
    metadata, variant = (
        msgspec.convert(fields, WindowMetadata),
        Variant(format, model, family, has_cache_marks=has_marks),
    )
    writer = variant.begin(metadata, Preamble(**settings))
    step = writer.write(messages, finalize_max=0)
    assert step is not None
    finalized, rest = step.finalized, step.rest
    request = {writer.list_name: [*finalized.elements, *rest.elements]}
    omitted = [*finalized.omitted, *rest.omitted, *never_joined(metadata)]
    written = request | finalized.fields | rest.fields | {"omitted": omitted}
    return msgspec.json.encode(written | json.loads(variant.encode(metadata, step)))


def patched(old: dict[str, Any], patch: dict[str, Any]) -> dict[str, Any]:
    """The window that a patch makes of the one whose base was sent."""
    window = {name: value for name, value in patch.items() if name not in ("keep", "base")}
    for name, count in patch["keep"].items():
        window[name] = old[name] if count is True else old[name][:count] + patch[name]
    return window
