"""Lists the settings that differ between a context and the outcome of a dry run."""

from typing import Any, Literal

import msgspec

from context_node.service.lookups import context_view
from context_node.service.windows.window_reads import WindowView
from context_node.state.api.views import SettingChange
from context_node.state.shard.context import Context
from context_node.state.shard.policies import recall_for
from context_node.state.shard.shard_state import ShardState

_DESCRIBED = (
    "status",
    "policy",
    "model",
    "model_family",
    "token_budget",
    "trigger_ratio",
    "target_ratio",
    "tokenizer",
    "retention",
    "expires_at",
)
"""The settings that are compared as `GET /contexts/{id}` shows them."""


def setting_changes(
    state: ShardState, context: Context, before: WindowView, after: WindowView
) -> list[SettingChange]:
    """Compare the settings in force in two windows of `context`, which is as it was `before`."""
    old, new = _in_force(state, before), _in_force(state, after)
    return [
        SettingChange(name, old[name], new[name], _set_by_calls(state, context, name))
        for name in old
        if old[name] != new[name]
    ]


def _in_force(state: ShardState, view: WindowView) -> dict[str, Any]:
    described = msgspec.to_builtins(context_view("", view.meta, state))
    settings = {name: described.get(name) for name in _DESCRIBED}
    settings["policy"].pop("recall", None)
    return settings | {
        "recall": msgspec.to_builtins(recall_for(view.meta.config.policy, state.policies)),
        "instructions": msgspec.json.decode(view.preamble.instructions or b"null"),
        "tools": msgspec.json.decode(view.preamble.tools or b"null"),
    }


def _set_by_calls(state: ShardState, context: Context, name: str) -> Literal["yes", "maybe", "no"]:
    """Return whether the app's last call has carried a setting.

    A call's value is recorded only where it differs from the context's own. The call that creates
    a context makes its settings the context's own, and leaves only their hash.
    """
    meta, preamble = context.meta, context.preamble
    own = context_view("", meta, state).own_settings
    in_force = context_view("", msgspec.structs.replace(meta, overridden=None), state).own_settings
    for part, value, saved in zip(
        ("instructions", "tools"),
        (preamble.instructions, preamble.tools),
        preamble.overridden,
        strict=True,
    ):
        in_force[part], own[part] = value, value if saved is None else saved
    name = "policy" if name == "recall" else name
    if own.get(name) != in_force.get(name):
        return "yes"
    has_calls = meta.settings_hash or meta.overridden or preamble.overridden != (None, None)
    return "maybe" if has_calls and own.get(name) else "no"
