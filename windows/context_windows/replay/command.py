"""Replay recorded conversations, and compare ways to trim them by the model's bill.

FILE is an export in any form that `contextstore import` takes: lines such as {"messages": […]} with
the messages of any SDK, the rows of a table as JSON or CSV, an export of ChatGPT or Claude, or a
session of pi. A model call is assumed before each answer. No server or network is needed.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import genai_prices
import msgspec
from tqdm import tqdm  # type: ignore[import-untyped]

from context_windows.api.cache import Cache
from context_windows.api.settings import Settings, read_settings
from context_windows.errors import ApiError, InvalidFile, InvalidRequest
from context_windows.exports import files
from context_windows.models.names import plain_name
from context_windows.replay import methods
from context_windows.replay.picture import picture
from context_windows.replay.prompt_caches import Input, cached_tokens_min
from context_windows.replay.report import report, rows
from context_windows.replay.scores import Conversation, Price, Score


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Those that `run` reads."""
    add = parser.add_argument
    parser.description, parser.formatter_class = __doc__, argparse.RawDescriptionHelpFormatter
    add("files", nargs="+", metavar="FILE", help="plain or gzip; - for standard input")
    add(
        "--model",
        default="claude-opus-4-5",
        help="decides counts, prices and caching (default: %(default)s)",
    )
    add(
        "--budget",
        type=int,
        action="append",
        metavar="TOKENS",
        help="may be given several times (default: 32000)",
    )
    add(
        "--policy",
        default="agent",
        help='a strategy, or {"strategy": …, "config": {…}} (default: %(default)s)',
    )
    add(
        "--prices",
        type=float,
        nargs=3,
        metavar=("INPUT", "READ", "WRITE"),
        help="dollars for a million uncached, read and written tokens (default: from genai-prices)",
    )
    add(
        "--plot",
        type=Path,
        default=Path("replay.svg"),
        metavar="FILE",
        help="where to draw the result (default: %(default)s)",
    )


def run(options: argparse.Namespace) -> None:
    """Print the tables, and write the plot. Raises `ApiError`."""
    budgets, cache = sorted({*(options.budget or [32_000])}), Cache()
    _settings(options, budgets[0], {}, cache)  # Its errors come before a long read.
    ours = "our policy" if "{" in options.policy else f"our {options.policy}"
    price = _price(options.model, options.prices)
    names = [*methods.baselines(0, len), ours]
    full = Score()
    scores = {at: {methods.FULL: full} | {name: Score() for name in names} for at in budgets}
    runs = [(methods.FULL, budgets[0]), *((name, at) for at in budgets for name in names)]
    chats = [*_read(options.files)]
    count = 0
    with tqdm(
        total=sum(len(each.messages) for each in chats), bar_format=_BAR, disable=None
    ) as bar:
        for chat in chats:
            try:
                settings = {at: _settings(options, at, chat.config, cache) for at in budgets}
                replayed = Conversation(_active_branch(chat), settings[budgets[0]], cache)
            except ApiError as error:
                bar.write(f"Left out {chat.id}: {error.message}", sys.stderr)
                continue
            count += bool(replayed)
            for name, at in runs:
                for _ in replayed.replay(name, settings[at], price, scores[at][name]):
                    bar.update(len(chat.messages) / len(runs) / len(replayed))
        bar.leave = False
    if not full.calls:
        raise InvalidFile("No conversation has an answer of a model, so there is nothing to bill.")
    title = f"{full.calls:,} calls of {options.model} in {count:,} conversation{'s' * (count > 1)}"
    tables = {at: rows(of_budget) for at, of_budget in scores.items()}
    print(title, report(tables), sep="\n\n")
    least = cached_tokens_min(plain_name(options.model))
    print(f"This model is taken to cache nothing below {least:,} tokens.")
    if methods.LANGCHAIN not in names:
        print("With langchain-core installed, its trim_messages is compared too.")
    try:
        options.plot.write_text(picture(title, tables), "utf-8")
    except OSError as error:
        raise InvalidFile(f"{options.plot} cannot be written: {error.strerror}.") from None
    print(f"\nThe plot is in {options.plot}.")


_BAR = "{percentage:3.0f} % |{bar}| {elapsed}, {remaining} left"


def _settings(
    options: argparse.Namespace, budget: int, config: dict[str, Any], cache: Cache
) -> Settings:
    try:
        is_json = options.policy.lstrip().startswith("{")
        policy = msgspec.json.decode(options.policy) if is_json else options.policy
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"--policy is not JSON: {error}.") from None
    return read_settings(
        cache,
        model=options.model,
        budget=budget,
        policy=policy,
        format="anthropic" if plain_name(options.model).startswith("claude") else "openai",
        instructions=config.get("instructions"),
        tools=config.get("tools"),
        cache_marks=True,
    )


def _price(model: str, given: Sequence[float] | None) -> Price:
    """With the higher prices of large requests. Raises `InvalidRequest`."""
    if given:
        if not (given[0] > 0 and all(0 <= each < 1e6 for each in given)):
            raise InvalidRequest("--prices takes dollars, as in --prices 3 0.3 3.75.")
        plain, read, write = (dollars / 1e6 for dollars in given)
        return lambda used: (
            plain * (used.total - used.read - used.written)
            + read * used.read
            + write * used.written
        )

    @lru_cache(maxsize=1 << 16)
    def listed(used: Input) -> float:
        usage = genai_prices.Usage(
            input_tokens=used.total, cache_read_tokens=used.read, cache_write_tokens=used.written
        )
        return float(genai_prices.calc_price(usage, plain_name(model)).input_price)

    try:
        listed(Input(1))
    except LookupError:
        raise InvalidRequest(
            f"The prices of {model!r} are not known; give them as in --prices 3 0.3 3.75."
        ) from None
    return listed


def _read(names: Sequence[str]) -> Iterator[files.Conversation]:
    """Says on standard error what is left out. Raises `InvalidFile`."""
    left_out = Counter[str]()
    for name in names:
        with files.open_conversations(name) as file:
            for entry in iter(file.next, None):
                if entry.conversation is None:
                    print(f"Left out {name}, {entry.location}: {entry.problem}", file=sys.stderr)
                else:
                    left_out += entry.conversation.left_out
                    yield entry.conversation
    for what, count in left_out.items():
        print(f"Left out: {count:,} {what}", file=sys.stderr)


def _active_branch(chat: files.Conversation) -> list[dict[str, Any]]:
    branch = []
    seq = len(chat.messages) if chat.head_seq is None else chat.head_seq
    while seq:
        branch.append(message := dict(chat.messages[seq - 1]))
        parent = message.pop("parent", None)
        seq = parent if type(parent) is int and 0 <= parent < seq else seq - 1
    return branch[::-1]
