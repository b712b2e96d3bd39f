"""The fields of an exported context, as `contextstore import` reads them."""

from collections.abc import Mapping
from typing import Any

CONFIG_FIELDS = (
    *("model", "token_budget", "trigger_ratio", "target_ratio", "policy", "tokenizer"),
    *("model_family", "metadata", "retention"),
)


def exported_fields(view: Mapping[str, Any]) -> dict[str, Any]:
    """All of a line but its messages. `view` is the context as the API returns it."""
    fields = {
        "id": view["id"],
        **{name: view[name] for name in (*CONFIG_FIELDS, "instructions", "tools") if name in view},
    }
    # Responses also have the generation of a named policy, which requests do not accept.
    fields["policy"] = {
        name: value
        for name, value in view["policy"].items()
        if name in ("strategy", "config", "ref", "recall")
    }
    if view["head_seq"] != view["last_seq"]:
        fields["head_seq"] = view["head_seq"]
    return fields | {"deleted": True} if view["status"] == "tombstoned" else fields
