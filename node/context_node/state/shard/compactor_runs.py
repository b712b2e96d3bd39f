"""Tracks a context's calls to the model or webhook that summarizes its messages.

A `Run` records which messages are being summarized, and when the next call is allowed. It is
replicated, so that a new leader does not summarize them a second time. A run ends when its messages
are replaced, when it fails, or at its deadline.
"""

import msgspec

HOUR_MS = 3_600_000

UNSUMMARIZED_RANGES_MAX = 256
"""The maximum number of ranges of evicted messages that wait to be summarized. Beyond it, the
oldest ranges are never summarized."""

GIVE_UP_FAILURES = 8
"""After this many consecutive failures, each range of evicted messages gets only one attempt at a
summary. Otherwise a range that the endpoint always refuses would block all later summaries."""

LATE = "There was no response in time."


class Run(msgspec.Struct, frozen=True, array_like=True):
    """A context's latest call to its summarizer or webhook, with the state for retries and rate
    limiting. Times come from the log, not from the local clock."""

    number: int
    covers: tuple[int, int]
    until_ms: int
    """The time by which the summarizer or webhook must respond, or 0 once the call has ended."""
    since_ms: int
    """When the current one-hour period for rate limiting the summarizer began. `count` is the
    number of calls since then."""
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
    """Return the state of a new compaction run for the messages in `covers`. An unfinished previous
    `run` counts as a failure."""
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
    """Return a copy of a compaction run that has ended with this error."""
    return msgspec.structs.replace(
        run, until_ms=0, failures=run.failures + 1, error=error, retry_at_ms=retry_at_ms
    )


def rewritten(run: Run | None, covers: tuple[int, int]) -> Run | None:
    """Return the state of a summarizer call after the messages in `covers` were replaced in the
    window. If the call was for any of these messages, it is marked as ended and its failures are
    reset."""
    if run is None or not run.until_ms or run.covers[0] > covers[1] or run.covers[1] < covers[0]:
        return run
    return msgspec.structs.replace(run, until_ms=0, failures=0, error="", retry_at_ms=0)
