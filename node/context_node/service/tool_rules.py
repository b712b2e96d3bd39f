"""Works out which of a context's tools need an approval, and which only read. This module is pure.

A need comes from a tool's definition, from the context's policy, or from a request that begins a
turn. The context remembers it until a definition says `false`, or a request replaces the list.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from context_node.state.api.errors import Unprocessable
from context_node.state.shard.approvals import NAMES_MAX, Approvals
from context_node.state.shard.context import Context
from context_node.state.shard.policies import Policy, followed_spec
from context_windows.formats.rules.request_rules import tool_name
from context_windows.formats.writing.tool_flags import ToolFlags, may_have_flags, read_flags
from context_windows.messages.shapes import FormatError

_NO_FLAGS = ToolFlags({}, frozenset())


class Guard(NamedTuple):
    """What a context's needs mean for one writer. `Turn` has the same fields."""

    guarded: tuple[str, ...]
    judged: tuple[str, ...]


class ToolRules(NamedTuple):
    approvals: Approvals = Approvals()
    read_only: frozenset[str] = frozenset()

    def adding(self, always: Collection[str], conditional: Collection[str]) -> ToolRules:
        if not (always or conditional):
            return self
        old = self.approvals
        new = approvals_of([*old.always, *always], [*old.conditional, *conditional])
        return self._replace(approvals=new)

    def guard(self, judged: Collection[str] | bool) -> Guard:
        """Return the guard for a writer that judges the calls of the tools `judged` itself, or with
        True those of all tools."""
        always, conditional = self.approvals.always, self.approvals.conditional
        own = conditional if judged is True else {tool_name(name) for name in judged or ()}
        others = [name for name in conditional if name not in own]
        return Guard((*always, *others), tuple(name for name in conditional if name in own))


def rules_of(context: Context, policies: dict[str, Policy]) -> ToolRules:
    """Return what a context remembers, with what its definitions and its policy say now."""
    meta, own = context.meta, context.preamble
    # A request's own settings must not take away what the permanent ones ask for.
    configs = [each for each in (meta.config, meta.overridden) if each is not None]
    named = [policies.get(followed_spec(each, policies).ref or "") for each in configs]
    of_policies = [_flags(each.record.preamble.tools) for each in named if each is not None]
    in_force = _flags(own.tools) if own.tools or not of_policies else of_policies[0]

    said = {**_flags(own.overridden[1] or b"").needs_approval, **in_force.needs_approval}
    for flags in of_policies:
        said |= {name: at or said.get(name, False) for name, at in flags.needs_approval.items()}
    return ToolRules(_with_flags(meta.approvals, said), in_force.read_only)


def may_run_now(context: Context, policies: dict[str, Policy], call: Mapping[str, Any]) -> bool:
    """Whether a window may list a call among its `waiting_calls`, which apps run."""
    turn = context.meta.turn
    if turn is not None and turn.state == "running":
        # An open call that the record lacks is a tool part, which has its approval in itself.
        is_undecided = call["id"] in turn.calls and call["id"] not in turn.approved
        return not (is_undecided and is_among(call["name"], turn.guarded))
    return not is_among(call["name"], rules_of(context, policies).guard(judged=False).guarded)


def approvals_of(always: Iterable[str], conditional: Iterable[str]) -> Approvals:
    """Raises `Unprocessable` if there are too many names."""
    needed = {tool_name(name) for name in always}
    judged = {tool_name(name) for name in conditional} - needed
    if len(needed) + len(judged) > NAMES_MAX:
        raise Unprocessable(
            f"At most {NAMES_MAX} tools of a context can need an approval. Replace its list with"
            " needs_approval in PUT /contexts/{id}.",
            field="needs_approval",
        )
    return Approvals(tuple(sorted(needed)), tuple(sorted(judged)))


def is_among(name: str, tools: Collection[str]) -> bool:
    """Whether a model's call names one of these tools. A window may have changed a tool's name."""
    return bool(tools) and tool_name(name) in tools


def _with_flags(old: Approvals, said: Mapping[str, bool]) -> Approvals:
    if not said:
        return old
    always = {*old.always, *said} - {name for name, needs in said.items() if not needs}
    return approvals_of(always, [name for name in old.conditional if name not in said])


def _flags(tools_json: bytes) -> ToolFlags:
    return _decoded_flags(tools_json) if tools_json and may_have_flags(tools_json) else _NO_FLAGS


@lru_cache(maxsize=16)
def _decoded_flags(tools_json: bytes) -> ToolFlags:
    try:
        return read_flags(msgspec.json.decode(tools_json))
    except FormatError:  # Earlier releases stored any value under these names, and ignored it.
        return _NO_FLAGS
