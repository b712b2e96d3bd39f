"""Tracks a context's calls to the model or webhook that summarizes its messages.

Each attempt is recorded as a `Run`. The record is replicated, so that a new leader does not
summarize the same messages again.
"""

import msgspec

HOUR_MS = 3_600_000

UNSUMMARIZED_RANGES_MAX = 256
"""The maximum number of seq ranges that a context queues for summarizing.

Messages are queued if they leave the window before they have been summarized. When the queue
overflows, its oldest ranges are dropped and never summarized.
"""

GIVE_UP_FAILURES = 8
"""After this many failures in a row, each range of evicted messages gets only one attempt at a
summary. This keeps one bad message from blocking all of a chat's later summaries."""

LATE = "There was no response in time."


class Run(msgspec.Struct, frozen=True, array_like=True):
    """The state of the latest attempt to summarize a context's old messages, with counters for
    retries and rate limiting.

    Timestamps come from the Raft log rather than the local clock, so that all replicas agree.
    """

    number: int
    covers: tuple[int, int]
    until_ms: int
    """The deadline for this call to the summarizer, in Unix milliseconds, or 0 once the call has
    ended."""
    since_ms: int
    """A context's summaries are rate-limited per hour. This is when the current one-hour period
    began, in Unix milliseconds."""
    count: int
    failures: int = 0
    """The number of failed calls to the summarizer or webhook since the last success."""
    error: str = ""
    """The error message from the last failed attempt to summarize the chat. A success clears it."""
    retry_at_ms: int = 0
    """After a failure, the earliest time at which the summarizer or webhook may be called again."""


def next_run_ms(run: Run | None, per_hour: int) -> int:
    """Return the earliest time at which a context may request its next summary, in Unix
    milliseconds. The time may be in the past.

    `run` describes the previous attempt, if any. `per_hour` limits the number of attempts.
    """
    if run is None:
        return 0
    at_ms = max(run.until_ms, run.retry_at_ms)
    if run.count >= per_hour:
        at_ms = max(at_ms, run.since_ms + HOUR_MS)
    return at_ms


def begun(run: Run | None, covers: tuple[int, int], now_ms: int, until_ms: int) -> Run:
    """Return the record of a new attempt to summarize a context's messages.

    Args:
        run: The previous attempt, if any. An unfinished one is counted as a failure.
        covers: The first and last seq to summarize.
        until_ms: The new attempt's deadline.
    """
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
    """Return a copy of `run`, the status of a background summary, with one more failure recorded.
    `retry_at_ms` is the earliest time for another attempt."""
    return msgspec.structs.replace(
        run, until_ms=0, failures=run.failures + 1, error=error, retry_at_ms=retry_at_ms
    )


def rewritten(run: Run | None, covers: tuple[int, int]) -> Run | None:
    """End a pending summary job (`run`) if its messages have just been replaced in the window.

    `covers` is the seq range that was replaced. If it overlaps the job's range, returns a copy of
    `run` marked as finished. Otherwise returns `run` unchanged.
    """
    if run is None or not run.until_ms or run.covers[0] > covers[1] or run.covers[1] < covers[0]:
        return run
    return msgspec.structs.replace(run, until_ms=0, failures=0, error="", retry_at_ms=0)
