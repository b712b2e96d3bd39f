"""Replay recorded conversations, and compare ways to trim them by the model's bill and by what the
model would have missed.

FILE is a folder, or a file in any form that `contextstore import` takes: the log of a coding agent,
the export of a chat app, lines such as {"messages": […]} with the messages of any SDK, or the rows
of a table. A model call is assumed before each answer. No server or network is needed.
"""

import argparse
import json
import multiprocessing
import os
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ProcessPoolExecutor
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

import genai_prices  # noqa: F401 - without the extra, the command must fail before it reads files
import msgspec
from tqdm import tqdm  # type: ignore[import-untyped]

from context_windows.api.cache import Cache
from context_windows.api.settings import Arguments, Settings, read_settings
from context_windows.errors import InvalidFileError, InvalidInputError, WindowError
from context_windows.models.catalog import model_profile
from context_windows.replay import methods
from context_windows.replay.picture import picture
from context_windows.replay.prices import Prices, read_prices
from context_windows.replay.recordings import Recording
from context_windows.replay.report import Result, as_json, report, tables_of
from context_windows.replay.samples import Chosen, Sample
from context_windows.replay.scores import replay

SAMPLE_CALLS = 3_000
JOBS_MAX = 8
"""Upper limit on the default number of worker processes. Each process holds a whole conversation in
memory."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `context-windows replay`, which `run` reads, to the parser."""
    parser.description, parser.formatter_class = __doc__, argparse.RawDescriptionHelpFormatter

    def add(name: str, metavar: str, help: str, **more: Any) -> None:
        shown = " (default: %(default)s)" if "default" in more else ""
        parser.add_argument(name, metavar=metavar, help=help + shown, **more)

    several = "may be given several times"
    add("files", "FILE", "plain or gzip; - for standard input", nargs="+")
    add("--model", "NAME", "decides counts, prices and caching", default="claude-opus-4-5")
    add("--budget", "TOKENS", f"{several} (default: 32000)", type=int, action="append")
    policy = f'a strategy, or {{"strategy": …, "config": {{…}}}}; {several}'
    add("--policy", "POLICY", f"{policy} (default: {Arguments().policy})", action="append")
    parser.add_argument(
        "--prices",
        type=float,
        nargs=3,
        metavar=("INPUT", "READ", "WRITE"),
        help="dollars for a million uncached, read and written tokens (default: from genai-prices)",
    )
    add("--min-calls", "N", "skip conversations with fewer model calls", type=int, default=1)
    add("--min-tokens", "N", "skip conversations with fewer tokens", type=int, default=0)
    sample = "draw conversations until they have so many model calls"
    add("--sample", "CALLS", sample, type=int, default=SAMPLE_CALLS)
    parser.add_argument("--all", action="store_true", help="replay all conversations, not a sample")
    add("--jobs", "N", "processes", type=int, default=min(os.cpu_count() or 1, JOBS_MAX))
    parser.add_argument("--json", action="store_true", help="print JSON, with each conversation")
    add("--plot", "FILE", "where to draw the result", type=Path, default=Path("replay.svg"))


def run(options: argparse.Namespace) -> None:
    """Run the replay, print the result and write the plot. Raises `WindowError` for invalid options
    or unusable files."""
    if min(options.min_calls, options.sample, options.jobs) < 1:
        raise InvalidInputError("--min-calls, --sample and --jobs take a number of at least 1.")
    comparison = _comparison(options)
    sample = Sample(options.files, options.min_calls, None if options.all else options.sample)
    results, small = [], 0
    outcomes = _outcomes(comparison, sample, options.jobs)
    for outcome in tqdm(outcomes, unit=" conversations", leave=False, disable=None):
        if isinstance(outcome, Result):
            results.append(outcome)
        elif outcome:
            tqdm.write(outcome, sys.stderr)
        else:
            small += 1
    if not results:
        raise InvalidFileError(
            f"No conversation has at least {options.min_calls:,} answers of a model and"
            f" {options.min_tokens:,} tokens, so there is nothing to bill."
        )
    tables, count, skipped = tables_of(results), len(results), sample.short + small
    calls = tables[comparison.budgets[0]][0].score.calls
    noun = "conversations" if count > 1 else "conversation"
    title = f"{calls:,} calls of {options.model} in {count:,} {noun}"
    if options.json:
        about = {"model": options.model, "is_sample": sample.is_partial, "skipped": skipped}
        print(json.dumps(about | as_json(results)))
    else:
        print(title)
        if sample.is_partial:
            print("This is a random sample. Add --all to replay every conversation.")
        if skipped:
            print(f"Skipped for having too few model calls or tokens: {skipped:,}.")
        print(f"\n{report(tables)}")
        least = model_profile(options.model).caching.tokens_min
        print(f"This model is taken to cache nothing below {least:,} tokens.")
    try:
        options.plot.write_text(picture(title, tables), "utf-8")
    except OSError as error:
        raise InvalidFileError(f"{options.plot} cannot be written: {error.strerror}.") from None
    print(f"\nThe plot is in {options.plot}.", file=sys.stderr if options.json else sys.stdout)


class _Comparison(NamedTuple):
    """The options for replaying each conversation. It is pickled and sent to the worker
    processes."""

    prices: Prices
    budgets: list[int]
    policies: Mapping[str, Any]
    """The policies to compare, keyed by their row's label in the report."""
    tokens_min: int

    def outcome(self, chosen: Chosen) -> Result | str | None:
        """Replay one conversation. Returns its result, an error message if it cannot be replayed,
        or None if it has too few tokens or no model calls."""
        try:
            return self._result(chosen)
        except WindowError as error:
            return f"Left out {chosen.file}, {chosen.chat.id}: {error.message}"

    def settings(self, policy: Any, budget: int, config: Mapping[str, Any]) -> Settings:
        model = self.prices.model
        return read_settings(
            Cache(0),
            model=model,
            budget=budget,
            policy=policy,
            format="anthropic" if model_profile(model).provider == "anthropic" else "openai",
            instructions=config.get("instructions"),
            tools=config.get("tools"),
        )

    def _result(self, chosen: Chosen) -> Result | None:
        # Recorded usage already covers the instructions and tools (`Recording.prompt_tokens`).
        has_usage = any(message.get("usage") for message in chosen.chat.messages)
        config, policy = {} if has_usage else chosen.chat.config, next(iter(self.policies.values()))
        # The rival methods reuse the first policy's token counts, unless it compresses results.
        if self.settings(policy, self.budgets[0], config).plan.strategy.compress:
            policy = "last_n"
        settings = self.settings(policy, self.budgets[0], config)
        recording = Recording(chosen.chat, settings, Cache())
        if recording.tokens < self.tokens_min or not recording.calls:
            return None
        real = {methods.AS_IT_RAN: replay(recording, methods.AS_IT_RAN, settings, self.prices)}
        policies = {**dict.fromkeys(methods.RIVALS, policy), **self.policies}
        scores = {budget: dict(real) for budget in self.budgets}
        for budget, of_budget in scores.items():
            for name, each in policies.items():
                settings = self.settings(each, budget, config)
                of_budget[name] = replay(recording, name, settings, self.prices)
        return Result(
            chosen.file, chosen.chat.id, recording.tokens, recording.prompt_tokens, scores
        )


def _comparison(options: argparse.Namespace) -> _Comparison:
    """Validate the options and build the comparison. Raises `WindowError` for invalid options, so
    that the command fails before it spends time reading files."""
    policies = {}
    for given in options.policy or [Arguments().policy]:
        try:
            is_json = given.lstrip().startswith("{")
            policies[f"our {given}"] = msgspec.json.decode(given) if is_json else given
        except msgspec.DecodeError as error:
            raise InvalidInputError(f"--policy is not JSON: {error}.") from None
    budgets = sorted({*(options.budget or [32_000])})
    prices = read_prices(options.model, options.prices)
    comparison = _Comparison(prices, budgets, policies, options.min_tokens)
    for policy in policies.values():
        comparison.settings(policy, budgets[0], {})
    return comparison


def _outcomes(
    comparison: _Comparison, sample: Iterable[Chosen], jobs: int
) -> Iterator[Result | str | None]:
    """Replay the conversations in up to `jobs` processes, and yield their outcomes in order. Only a
    few conversations per process are in memory at a time."""
    rest = iter(sample)
    first = [*islice(rest, 2)]
    if jobs == 1 or len(first) < 2:
        yield from map(comparison.outcome, chain(first, rest))
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        running = deque[Future[Result | str | None]]()
        for chosen in chain(first, rest):
            running.append(pool.submit(comparison.outcome, chosen))
            if len(running) > 4 * jobs:
                yield running.popleft().result()
        yield from (each.result() for each in running)
