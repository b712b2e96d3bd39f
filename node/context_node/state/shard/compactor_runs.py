"""Tracks a context's calls to the model or webhook that summarizes its messages.

A `Run` records which messages are being summarized, and when the next call is allowed. It is
replicated, so that a new leader does not summarize them a second time. A run ends when its messages
are replaced, when it fails, or at its deadline.
"""

import msgspec

HOUR_MS = 3_600_000

UNSUMMARIZED_RANGES_MAX = 256
"""The limit on a context's backlog of messages that left the window before they could be
summarized, counted in seq ranges. If the backlog grows beyond it, the oldest ranges are never
summarized."""

GIVE_UP_FAILURES = 8
"""The number of consecutive failures of a context's summarizer after which it stops retrying the
same evicted messages, and moves on. Otherwise, messages that it always rejects would block all
later summaries."""

LATE = "There was no response in time."


class Run(msgspec.Struct, frozen=True, array_like=True):
    """A context's latest call to the model or webhook that summarizes its old messages, with
    counters for retries and rate limiting. All times come from Raft commands, so that the replicas
    agree on them."""

    number: int
    covers: tuple[int, int]
    until_ms: int
    """The time by which the summarizer or webhook must respond, or 0 once the call has ended."""
    since_ms: int
    """The start of the current one-hour period, in Unix milliseconds, for the hourly limit on a
    context's calls to its summarizer."""
    count: int
    failures: int = 0
    """The number of failed calls to the summarizer or webhook since the last success."""
    error: str = ""
    """The error message of the last failed call to the summarizer or webhook."""
    retry_at_ms: int = 0
    """After a failure, the earliest time at which the summarizer or webhook may be called again."""


def next_run_ms(run: Run | None, now_ms: int, per_hour: int) -> int:
    """Return the earliest time at which the summarizer or webhook may be called again. It may be in
    the past."""
    if run is None:
        return 0
    at_ms = max(run.until_ms, run.retry_at_ms)
    if run.count >= per_hour:
        at_ms = max(at_ms, run.since_ms + HOUR_MS)
    return at_ms


def begun(run: Run | None, covers: tuple[int, int], now_ms: int, until_ms: int) -> Run:
    """Return the state of a new call to the summarizer, for the seq range `covers` and with the
    deadline `until_ms`. `run` is the context's previous call, which is counted as a failure if it
    never finished."""
    if run is None:
        return Run(1, covers, until_ms, now_ms, 1)
    if run.until_ms:
        run = failed(run, LATE, 0)
    is_same_hour = now_ms < run.since_ms + HOUR_MS
    return msgspec.structs.replace(
        run,
        number=run.number + 1,
        covers=covers,
        until_ms=until_ms,
        since_ms=run.since_ms if is_same_hour else now_ms,
        count=run.count + 1 if is_same_hour else 1,
    )


def failed(run: Run, error: str, retry_at_ms: int) -> Run:
    """Return the state of a call to the summarizer after it has failed with `error`. `retry_at_ms`
    is the earliest time for another attempt."""
    return msgspec.structs.replace(
        run, until_ms=0, failures=run.failures + 1, error=error, retry_at_ms=retry_at_ms
    )


def rewritten(run: Run | None, covers: tuple[int, int]) -> Run | None:
    """Mark a pending call to the summarizer as successful if any of its messages have just been
    replaced in the window.

    `covers` is the seq range that was replaced. Returns the updated `run`, or the same one if it is
    unaffected.
    """
    if run is None or not run.until_ms or run.covers[0] > covers[1] or run.covers[1] < covers[0]:
        return run
    return msgspec.structs.replace(run, until_ms=0, failures=0, error="", retry_at_ms=0)
