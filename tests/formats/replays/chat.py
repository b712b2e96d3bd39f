"""A context in this process: messages in and windows out, as over HTTP."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from context_node.base.config.settings import HttpLimits
from context_node.http.schema.parsing import new_messages, read_message
from context_node.service.preparation import defaults_for, preamble_change
from context_node.service.windows.window_reads import WindowView
from context_node.state.api.results import ErrorResult
from context_node.state.render import render_window
from context_node.state.shard.commands import AppendMessages, Defaults, RewriteWindow
from context_windows.compaction.plan import Strategy
from context_windows.compaction.strategies import DEFAULT_STRATEGY, parse_strategy
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.preambles import NO_PREAMBLE
from formats.validators import Submission
from support.contexts.rendered_windows import window_as
from support.contexts.window_messages import RULES
from support.disks.stored_shard import StoredShard

Message = dict[str, Any]

LIMITS = HttpLimits()
DEFAULTS = Defaults()
SUMMARY = {"role": "user", "content": "[Summary: they spoke about a journey.]"}
BODY = ("messages", "input", "contents", "system", "system_instruction", "waits_for", "ends_with")


class Policy(NamedTuple):
    strategy: str = "last_n"
    config: Mapping[str, Any] = MappingProxyType({})


class Chat(StoredShard):
    """One conversation. Commands, token counts and formats are those of a node."""

    def __init__(self, token_budget: int, policy: Policy, model: str | None = None) -> None:
        super().__init__(defaults_for(model, DEFAULTS))
        self.put(token_budget=token_budget)
        self.use(policy)

    def use(self, policy: Policy) -> None:
        self._is_manual = policy.strategy == "manual"
        self.strategy = parse_strategy(*policy)
        self.put(strategy=policy.strategy, config=msgspec.json.encode(dict(policy.config)))

    def say(self, message: Message, window_version: int | None = None) -> None:
        """Append a client's message. `window_version` is that of the window that it answers."""
        self.say_prepared(
            prepare_messages([message], None, window_version, self.defaults, self.strategy)
        )

    def say_prepared(self, prepared_messages: tuple[PreparedMessage, ...]) -> None:
        """Append messages. With the strategy `manual`, the app then replaces old messages by a
        summary if the window is nearly full."""
        command = AppendMessages(
            "c", self.at_ms, RULES, prepared_messages, batch=len(prepared_messages) > 1
        )
        result = self.apply(command)[0]
        if type(result) is ErrorResult and "calls" in result.details:
            found = self.found_calls("c", result.details["calls"])
            result = self.apply(msgspec.structs.replace(command, found=found))[0]
        assert not isinstance(result, ErrorResult), result
        if self._is_manual and self.window()["needs_compaction"]:
            self._summarize()

    def _summarize(self) -> None:
        """Replace as many old messages as the store allows."""
        prepared_messages = prepare_messages([SUMMARY], defaults=self.defaults)
        seqs = [seq for seq in self.seqs() if seq is not None]
        for last in sorted(set(seqs), reverse=True):
            command = RewriteWindow("c", self.at_ms, RULES, prepared_messages, (1, last))
            if not isinstance(self.apply(command)[0], ErrorResult):
                return

    def set_tools(self, tools: Sequence[Message]) -> None:
        encoded, tokenizer = msgspec.json.encode(tools), self.defaults.tokenizer
        old = context.preamble if (context := self.context("c")) else NO_PREAMBLE
        new = old.with_settings(None, encoded, is_override=False)
        change = preamble_change(old, new, tokenizer, recount=False)
        self.put(preamble=asyncio.run(change))

    def served(self) -> bytes:
        """The window with all that a node says about it."""
        context = self.context("c")
        assert context is not None
        meta, plan = context.meta, self.machine.live_plan(context, RULES)
        window = context.window
        position = meta.version, meta.last_seq, meta.head_seq, context.epoch, context.sealed_count
        view = WindowView(meta, context.preamble, plan, window, window, *position)
        return render_window(view.metadata(), window.items, view.preamble)

    def asked(self, format: str, model: str | None) -> Submission:
        """The window as a provider's client gets it."""
        return written(self.window_bytes(), format, model)


def written(window: bytes, format: str, model: str | None) -> Submission:
    """A window as `GET …/context` returns it in another format."""
    members = json.loads(window_as(window, format, model))
    return Submission(format, {name: members[name] for name in BODY if name in members}, model)


def prepare_messages(
    messages: Sequence[Message],
    format: str | None = None,
    window_version: int | None = None,
    defaults: Defaults = DEFAULTS,
    strategy: Strategy = DEFAULT_STRATEGY,
) -> tuple[PreparedMessage, ...]:
    """What the leader makes of a client's messages. Without a format, their shapes tell it."""
    bodies = [msgspec.Raw(msgspec.json.encode(each)) for each in messages]
    read_one = partial(read_message, body_bytes=0, limits=LIMITS)
    read = list(new_messages(bodies, format, "messages", LIMITS, read_one))
    if window_version is not None:
        read = [msgspec.structs.replace(each, window_version=window_version) for each in read]
    return prepare_all(read, defaults.tokenizer, False, defaults.model, strategy)
