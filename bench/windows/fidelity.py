"""Checks that recorded requests come back from a window as they were, or that `omitted` says why
not.

    make bench NAME=recordings DATA="PATH …"

Each request that its provider accepted is appended to a context, and then its answer. After each,
the window for the same model is compared with what was appended. Validation, the state machine and
the writers are those of a node. Exits with 1 if a message is refused or differs in silence.

Equal means equal JSON, with the exceptions that `on_the_wire` lists.
"""

import argparse
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import msgspec

from bills import print_bills
from context_node.base.config.settings import HttpLimits
from context_node.http.schema.parsing import read_message
from context_node.state.api.errors import TooLarge
from context_node.state.api.results import ErrorResult
from context_node.state.shard.commands import AppendMessages, Defaults
from context_windows.errors import WindowError
from context_windows.formats import FORMATS
from context_windows.preparation.costs import prepare_all
from recordings import HOW_TO_GET, Exchange, Json, read_exchanges
from support.contexts.rendered_windows import window_as
from support.contexts.window_messages import RULES
from support.disks.stored_shard import StoredShard
from support.machine.environments import PYTHON_SDKS

EQUAL, EXPLAINED, SILENT, REFUSED, TOO_LARGE = (
    "equal",
    "explained",
    "silent",
    "refused",
    "too large",
)
VERDICTS = (EQUAL, EXPLAINED, SILENT, REFUSED, TOO_LARGE)

_LISTS = {"openai-responses": "input", "gemini": "contents"}


@dataclass(frozen=True, slots=True)
class Outcome:
    verdict: str
    reasons: frozenset[str] = frozenset()
    """From `omitted`, if the window differs."""
    detail: str = ""
    """The first difference or the error."""


@dataclass(slots=True)
class Replay:
    """A context that gets the messages of one exchange."""

    exchange: Exchange
    shard: StoredShard = field(default_factory=lambda: StoredShard(Defaults()))
    sent: list[Json] = field(default_factory=list)
    """Message `seq` is at `seq - 1`."""

    def append(self, messages: list[Json]) -> Outcome:
        """Append messages, and compare the window with all that was appended."""
        if not self.sent:
            self.shard.put(token_budget=10_000_000)
        for message in messages:
            body = msgspec.json.encode(message)
            try:
                format = self.exchange.format
                read = [
                    read_message(msgspec.Raw(body), format, "messages[0]", len(body), HttpLimits())
                ]
            except WindowError as error:
                return Outcome(
                    TOO_LARGE if isinstance(error, TooLarge) else REFUSED, detail=str(error)
                )
            prepared = prepare_all(read, "o200k_base", False)
            command = AppendMessages("c", self.shard.at_ms, RULES, prepared)
            result = self.shard.apply(command)[0]
            if isinstance(result, ErrorResult) and "calls" in result.details:  # as the leader does
                found = self.shard.found_calls("c", result.details["calls"])
                result = self.shard.apply(msgspec.structs.replace(command, found=found))[0]
            if isinstance(result, ErrorResult):
                return Outcome(REFUSED, detail=str(result))
            self.sent.append(message)
        window = window_as(
            self.shard.window_bytes(), self.exchange.format, self.exchange.model, has_marks=False
        )
        return compare(self.exchange.format, self.sent, json.loads(window))


def system_messages(exchange: Exchange) -> list[Json]:
    """The system prompt as a message, if the request has it outside its messages."""
    system = exchange.system
    if system is None:
        return []
    if exchange.format == "gemini":
        return [{"role": "system", "parts": system["parts"]}]
    return [{"role": "system", "content": system}]


def compare(format: str, sent: list[Json], window: Json) -> Outcome:
    """Each message that `omitted` does not name must be in the window, in order. The window may
    have other messages only where it has entries."""
    want = [on_the_wire(format, message) for message in sent]
    got = [on_the_wire(format, message) for message in window[_LISTS.get(format, "messages")]]
    if system := window.get("system") or window.get("system_instruction"):
        # An own field of the request has the system messages at the beginning, as one list.
        count = next((at for at, one in enumerate(want) if one.get("role") != "system"), len(want))
        blocks = [block for message in want[:count] for block in _blocks(message)]
        if blocks == (system["parts"] if format == "gemini" else system):
            got = want[:count] + got
    if got == want:
        return Outcome(EQUAL)
    named = {entry["seq"] for entry in window["omitted"]}
    rest = iter(got)
    for seq, message in enumerate(want, 1):
        if seq not in named and message not in rest:
            return Outcome(SILENT, detail=f"seq {seq}: {_difference(message, got[seq - 1 : seq])}")
    if not named:
        return Outcome(SILENT, detail="the window has more messages")
    return Outcome(EXPLAINED, frozenset(entry["why"] for entry in window["omitted"]))


def _blocks(message: Json) -> Any:
    content = message.get("parts") or message["content"]
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def on_the_wire(format: str, message: Json) -> Json:
    """A message without the differences that no provider sees:

    - A member that is null is one that is absent, except inside arguments, outputs and schemas.
    - In Chat Completions, `tool_calls: []`, `annotations: []`, `refusal: ""` and a `function_call`
      or `audio` with blank members say that there is none. A call without `type` is a function's.
    - What a stream leaves in the SDK's message: a role that is repeated or missing, the `index` of
      a call, and the `channel` and `token_id` of chunks.
    """
    made: Json = _without_nulls(message)
    if format != "openai":
        return made
    if not made.get("role", "").replace("assistant", ""):
        made["role"] = "assistant"
    for call in made.get("tool_calls", ()):
        call.pop("index", None)
        call.setdefault("type", "function")
    for name in ("function_call", "audio"):
        if not any(made.get(name, {}).values()):
            made.pop(name, None)
    empty = [name for name in ("tool_calls", "annotations", "refusal") if not made.get(name)]
    return {name: made[name] for name in made if name not in (*empty, "channel", "token_id")}


def _without_nulls(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_nulls(each) for each in value]
    if not isinstance(value, dict):
        return value
    data = ("input", "args", "arguments", "response", "json", "parameters", "input_schema")
    return {
        name: each if name in data else _without_nulls(each)
        for name, each in value.items()
        if each is not None
    }


def _difference(want: Json, got: list[Json]) -> str:
    a, b = json.dumps(want, sort_keys=True), json.dumps(got[0] if got else None, sort_keys=True)
    same = next((at for at, (x, y) in enumerate(zip(a, b, strict=False)) if x != y), 0)
    start = max(0, same - 40)
    return f"{a[start : same + 60]} came as {b[start : same + 60]}"


def report(exchanges: Iterable[Exchange]) -> bool:
    """Print the counts. Returns whether no message was refused or differed in silence."""
    counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    reasons: Counter[tuple[str, str]] = Counter()
    for exchange in exchanges:
        if not exchange.is_accepted or exchange.format not in FORMATS:
            continue
        replay = Replay(exchange)
        for messages in (system_messages(exchange) + exchange.messages, exchange.answer):
            if not messages:
                continue
            outcome = replay.append(messages)
            counts[exchange.provider, exchange.format][outcome.verdict] += 1
            reasons.update((exchange.format, reason) for reason in outcome.reasons)
            if outcome.verdict in (SILENT, REFUSED):
                print(f"{outcome.verdict}: {exchange.name}: {outcome.detail}")
            if outcome.verdict in (REFUSED, TOO_LARGE):
                break
    total = sum(counts.values(), Counter[str]())
    print(
        f"\n{'windows of requests, and with their answers':54}",
        *(f"{each:>9}" for each in VERDICTS),
    )
    for (provider, format), row in [*sorted(counts.items()), (("all", ""), total)]:
        print(f"{provider:36} {format:17}", *(f"{row[each]:9}" for each in VERDICTS))
    print("\nexplained by")
    for (format, reason), count in sorted(reasons.items()):
        print(f"{count:5} {format:17} {reason}")
    return not total[SILENT] and not total[REFUSED]


def print_middlewares(exchanges: Iterable[Exchange]) -> None:
    """Print how many of the requests pass the library's middlewares unchanged."""
    PYTHON_SDKS.install()
    with NamedTemporaryFile("w") as file:
        for each in exchanges:
            if each.is_accepted:
                print(json.dumps([each.name, each.format, each.request]), file=file, flush=True)
        print(PYTHON_SDKS.run(Path(__file__).with_name("middlewares.py"), file.name))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data", type=Path, nargs="+", help=HOW_TO_GET)
    folders = parser.parse_args().data
    if folders is None:
        sys.exit(HOW_TO_GET)
    exchanges = [exchange for folder in folders for exchange in read_exchanges(folder)]
    is_faithful = report(exchanges)
    print_middlewares(exchanges)
    print_bills(exchanges)
    sys.exit(0 if is_faithful else 1)


if __name__ == "__main__":
    main()
