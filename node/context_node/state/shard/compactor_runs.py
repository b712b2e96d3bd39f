"""The runs of a context's external compactor: a model or a webhook.

A `Run` says which range a compactor replaces now, and when it may begin again. It is replicated, so
that a new leader does not begin the same range a second time. A run ends with a rewrite of its
range, with a reported failure, or at its deadline.
"""

import msgspec

HOUR_MS = 3_600_000

UNSUMMARIZED_RANGES_MAX = 256
"""Maximum number of ranges of evicted messages that wait for a run. The oldest are given up."""

GIVE_UP_FAILURES = 8
"""After so many failures in a row, a range of evicted messages gets only one attempt. Otherwise one
that the endpoint refuses would stop all later summaries."""

LATE = "There was no response in time."


class Run(msgspec.Struct, frozen=True, array_like=True):
    """The newest run of a context. Times are those of commands."""

    number: int
    covers: tuple[int, int]
    until_ms: int
    """Its deadline; 0 once it has ended."""
    since_ms: int
    """When the hour began in which `count` runs began."""
    count: int
    failures: int = 0
    """Failures since the last success."""
    error: str = ""
    """The last failure, as a sentence."""
    retry_at_ms: int = 0
    """No run begins before this time."""


def next_run_ms(run: Run | None, now_ms: int, per_hour: int) -> int:
    """The time from which the next run may begin; not after `now_ms` if it may begin now."""
    if run is None:
        return 0
    at_ms = max(run.until_ms, run.retry_at_ms)
    if run.count >= per_hour:
        at_ms = max(at_ms, run.since_ms + HOUR_MS)
    return at_ms


def begun(run: Run | None, covers: tuple[int, int], now_ms: int, until_ms: int) -> Run:
    """The next run, after `run`."""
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
    """The run after a failure."""
    return msgspec.structs.replace(
        run, until_ms=0, failures=run.failures + 1, error=error, retry_at_ms=retry_at_ms
    )


def rewritten(run: Run | None, covers: tuple[int, int]) -> Run | None:
    """The run after a rewrite of a range. It ends if any message of its own range was rewritten:
    its result would be refused then."""
    if run is None or not run.until_ms or run.covers[0] > covers[1] or run.covers[1] < covers[0]:
        return run
    return msgspec.structs.replace(run, until_ms=0, failures=0, error="", retry_at_ms=0)
