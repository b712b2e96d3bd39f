"""Calls models and webhooks in the background to summarize the old messages of full windows.

Each node does this for the shards that it leads, with at most one call per context at a time.
Tenants share the node's `compactions_max` concurrent calls fairly.

A failed call leaves the window unchanged, and is retried with backoff. If a tenant's calls to one
endpoint keep failing, a circuit breaker pauses them.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from context_node.base.backoff import Backoff
from context_node.base.config.settings import CompactorOptions
from context_node.base.security.files import WatchedSecret
from context_node.base.telemetry.logs import log_unexpected
from context_node.base.timers import coalesced
from context_node.control.health.services import HEALTHY, ServiceHealth
from context_node.jobs.summaries.calls import HttpCalls, Refused, RunError, time_limit
from context_node.jobs.summaries.replacements import (
    check_size,
    summary,
    webhook_replacement,
)
from context_node.jobs.summaries.scheduler import CompactorRun, Key, Scheduler
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    ContextTombstoned,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    VersionConflict,
)
from context_node.state.api.requests import Compact
from context_node.state.api.results import Rewritten
from context_windows.compaction.compactors import Compactor, Summarize, Webhook
from context_windows.preparation.new_messages import NewMessage

logger = logging.getLogger("contextstore.compactors")

LOOK_S = 1.0
"""Maximum seconds between checks for contexts whose summary can be started."""

BACKOFF_MAX_S = 600.0

KEY_BACKOFF_MAX_S = 20.0
"""Maximum seconds before retrying a summary that failed because of a missing or rejected API key.
It is short, so that summaries resume soon after the key is fixed."""

PAUSED_MS = 5_000
"""Milliseconds by which a context's summary is postponed if its model or webhook is too busy or
keeps failing."""

WRITE_TRIES, WRITE_PAUSE_S = 5, 0.5
"""The number of attempts, and the pause between them, to store a summary while the shard is
leaderless or overloaded."""

WORKING_S = 900.0
"""For how many seconds a summarizing model is presumed healthy after a successful call. During that
time, an HTTP 400 error is blamed on the chat being summarized rather than on the model."""

REFUSED_CONTEXTS_MIN = 3
"""The number of chats that a summarizing model or webhook must reject before it can be reported as
unhealthy. With fewer, the fault may lie with the chats."""

REVIEW_S = 1.0
"""Seconds between updates of the health status that says whether summarizing models and webhooks
work."""

STOP_S = 2.0
"""How many seconds a node may spend at shutdown to report that it will not finish a summary. The
shard's next leader can then retry the summary without waiting for a timeout."""

_LATE = VersionConflict, ContextNotFound, ContextTombstoned
"""The errors that mean that the context changed or was deleted before its summary arrived."""


@dataclass(slots=True)
class CompactorCounters:
    """Metrics of the node's background calls to summarizing models and webhooks."""

    running: int = 0
    done: int = 0
    seconds: float = 0.0
    """Total seconds spent compacting windows in the background with a model or a webhook, including
    failed attempts."""


@dataclass(slots=True)
class _Failing:
    """An unbroken series of failed calls to one summarizing model or webhook, for one tenant.
    `since_s` and `last_s` are the times of the first and the latest failure."""

    policy: str
    compactor: Compactor
    key: WatchedSecret
    error: RunError
    since_s: float
    last_s: float
    refused: set[str] = field(default_factory=set)
    """The ids of the contexts that this model or webhook has refused to summarize. Only the first
    `REFUSED_CONTEXTS_MIN` are kept, which is enough to decide whether it is unhealthy."""

    @property
    def refuses_all(self) -> bool:
        return len(self.refused) >= REFUSED_CONTEXTS_MIN and self.last_s - self.since_s >= WORKING_S


class Compactors:
    """Compacts full windows in the background, by asking a model or a webhook to summarize old
    messages.

    Args:
        jitter: Returns a random number in [0, 1), to vary the delay before a retry.
        tenant_of: Maps a context id to its tenant, for fair scheduling.
    """

    def __init__(
        self,
        runs: Scheduler,
        compact: Callable[[str, Compact], Awaitable[Rewritten]],
        with_files: Callable[[str, bytes], Awaitable[bytes]],
        options: CompactorOptions,
        *,
        now_ms: Callable[[], int],
        jitter: Callable[[], float],
        tenant_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        self.counters = CompactorCounters()
        self.circuits = Circuits()
        self.health = ServiceHealth(HEALTHY)
        self._failing: dict[Hashable, _Failing] = {}
        self._runs = runs
        self._compact = compact
        self._with_files = with_files
        self._options = options
        self._now_ms = now_ms
        self._jitter = jitter
        self._tenant_of = tenant_of
        self._loop = asyncio.get_running_loop()
        self._busy: dict[Key, str] = {}
        """Maps each context that is being summarized to the address of the model or webhook doing
        the work. The address is "" until it is known."""
        self._paused: dict[Key, str] = {}
        """Error messages, by context, for summaries that are on hold because the summarizing model
        or webhook keeps failing."""
        self._served_s: dict[str, float] = {}
        """When each tenant last started a summary, so that the tenant that has waited longest can
        go next."""
        self._works_until_s: dict[str, float] = {}
        """Maps each policy that recently produced a summary to the time until which it counts as
        working. This keeps a single rejected model call from being reported as a misconfigured
        policy."""
        self._calls = HttpCalls(options.compactor_keys_dir)

    def paused_count(self) -> int:
        """Return the number of summarizing models and webhooks that are paused after repeated
        failures. A model that is paused for two tenants counts twice."""
        return self.circuits.open_count(self._loop.time())

    async def run(self) -> None:
        """Keep starting summaries and webhook calls for the contexts whose windows are full, until
        cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._keep_reviewing(), name="failing compactors")
                while True:
                    keys = self._candidates()
                    for key in keys:
                        self._busy[key] = ""
                        group.create_task(self._work(key), name="compaction")
                        await asyncio.sleep(0)  # The task ends at once unless it takes the slot.
                        # It took a slot, which changes the fair order of the remaining candidates.
                        if key in self._busy:
                            break
                    if not keys:
                        await self._runs.due.changed(coalesced(LOOK_S))
        finally:
            await self._calls.close()

    async def _keep_reviewing(self) -> None:
        """Periodically report in `health` whether any summarizing model or webhook keeps failing.

        A failure stops counting when it is old, or when the user changes the policy or API key
        involved.
        """
        while True:
            for config, one in list(self._failing.items()):
                if (
                    one.key.has_changed()
                    or not self._runs.is_current(one.policy, one.compactor)
                    or self._loop.time() > one.last_s + FORGOTTEN_S
                ):
                    self._forget(config)
            for config, one in self._failing.items():
                if self.circuits.is_open(config) or one.refuses_all:
                    self.health.set_failing(one.error.cause, f"Policy {one.policy}: {one.error}")
                    break
            else:
                self.health.set_healthy()
            await asyncio.sleep(REVIEW_S)

    def _forget(self, config: Hashable) -> None:
        self._failing.pop(config, None)
        self.circuits.note(config, self._loop.time(), has_failed=False)

    def _candidates(self) -> list[Key]:
        """Return the contexts that are waiting for a summary, highest priority first.

        For fairness, tenants with fewer summaries in progress come first. Ties go to the tenant
        that was served least recently. Within a tenant, the context that has waited longest comes
        first.
        """
        if len(self._busy) >= self._options.compactions_max:
            return []
        waiting: defaultdict[str, list[Key]] = defaultdict(list)
        full = self._full_addresses()
        for key, due in self._runs.due.ready(self._now_ms(), full=full):
            if due.tenant is None:
                due.tenant = self._tenant_of(key[1])
            if key not in self._busy:
                waiting[due.tenant].append(key)
        runs = Counter(self._tenant_of(context_id) for _, context_id in self._busy)
        tenants = sorted(waiting, key=lambda one: (runs[one], self._served_s.get(one, 0)))
        return [key for tenant in tenants for key in waiting[tenant]]

    def _full_addresses(self) -> set[str]:
        """Return the addresses of the models and webhooks that have reached their limit of
        concurrent calls."""
        # Leave one of the node's slots free, so that a slow server cannot block all the others.
        most = max(1, self._options.compactions_max - 1)
        return {address for address, runs in Counter(self._busy.values()).items() if runs >= most}

    async def _work(self, key: Key) -> None:
        """Shorten one context's window with its summary model or webhook, if that is due. Errors
        are logged, never raised."""
        began_s = self._loop.time()
        try:
            run = await self._runs.begin(key, partial(self._pause_ms, key))
            if run is None:
                return
            if key in self._paused:
                await self._runs.fail(run, self._paused[key], PAUSED_MS)
                return
            self.counters.running += 1
            try:
                await self._finish(run)
            except asyncio.CancelledError:
                # The node is stopping. Without this, the next leader would wait for the run's
                # deadline.
                with suppress(TimeoutError):
                    async with asyncio.timeout(STOP_S):
                        await self._runs.fail(run, "The node stopped.", 0)
                raise
            finally:
                self.counters.running -= 1
                self.counters.seconds += self._loop.time() - began_s
        except Exception as error:
            log_unexpected(logger, "a compaction", error)
        finally:
            del self._busy[key]
            self._paused.pop(key, None)
            self._runs.due.wake()

    def _pause_ms(self, key: Key, compactor: Compactor, shows_error: bool) -> int:
        """Try to start a job that summarizes a context. Returns 0 on success, or the milliseconds
        to wait if the summarizer is busy or keeps failing.

        `shows_error` says whether the context's window already carries a warning about the
        failures. If it is false, a job is let through just to add that warning.
        """
        address, tenant = compactor.address(), self._tenant_of(key[1])
        if address in self._full_addresses():
            if (due := self._runs.due.get(key)) is not None:
                due.address = address
            return PAUSED_MS
        if not self.circuits.allows(config := (tenant, repr(compactor)), self._loop.time()):
            # A context without an error proceeds once, without a call, so that its window gets the
            # warning.
            if shows_error:
                return PAUSED_MS
            self._paused[key] = str(self._failing[config].error)
        self._busy[key], self._served_s[tenant] = address, self._loop.time()
        return 0

    async def _finish(self, run: CompactorRun) -> None:
        config = self._tenant_of(run.context_id), repr(run.compactor)
        # The key is watched from before the call, so that a change during the call is noticed.
        key = self._watch_key(run.compactor)
        limit_s = run.compactor.timeout_s
        late = f"There was no response within {limit_s:g} s (`timeout_s`)."
        try:
            async with self._charging(run) as billed, time_limit(limit_s, late):
                messages = await self._replacement(run, billed)
                await check_size(run, messages)
            await self._write(run, messages)
        except RunError as error:
            # A rejected input counts as a success here. It shows that the endpoint responds, so it
            # must close an open circuit.
            if self.circuits.note(config, self._loop.time(), has_failed=error.blames_endpoint):
                logger.warning(
                    "paused the compactor of policy %s, because it keeps failing",
                    run.policy,
                    extra={"event": "compactor_paused", "policy": run.policy},
                )
            if error.retry_after_s:
                self.circuits.hold(config, self._loop.time() + error.retry_after_s)
            if error.blames_endpoint or isinstance(error, Refused):
                self._note_failing(config, run, key, error)
            await self._fail(run, error)
        except Exception as error:
            log_unexpected(logger, "a compaction", error)
            await self._fail(run, RunError("unexpected", "Internal error; see the node's log."))
        else:
            self._forget(config)
            self._works_until_s[run.policy] = self._loop.time() + WORKING_S
            self.counters.done += 1
            self._runs.finish(run)

    @asynccontextmanager
    async def _charging(self, run: CompactorRun) -> AsyncIterator[list[Any]]:
        """A context manager that charges a tenant for the tokens spent on a summary.

        Append the `usage` of each model response to the yielded list. The tokens are charged on
        exit, even after a `RunError`.
        """
        billed: list[Any] = []
        try:
            yield billed
        except RunError:
            await self._runs.charge(run, self._tenant_of(run.context_id), billed)
            raise
        await self._runs.charge(run, self._tenant_of(run.context_id), billed)

    def _watch_key(self, compactor: Compactor) -> WatchedSecret:
        folder = self._options.compactor_keys_dir
        name = compactor.key if isinstance(compactor, Summarize | Webhook) else None
        return WatchedSecret(folder / name if folder and name else None)

    def _note_failing(
        self, config: Hashable, run: CompactorRun, key: WatchedSecret, error: RunError
    ) -> None:
        now_s = self._loop.time()
        first = _Failing(run.policy, run.compactor, key, error, now_s, now_s)
        failing = self._failing.setdefault(config, first)
        failing.error, failing.last_s = error, now_s
        if isinstance(error, Refused) and len(failing.refused) < REFUSED_CONTEXTS_MIN:
            failing.refused.add(run.context_id)

    async def _replacement(self, run: CompactorRun, billed: list[Any]) -> list[NewMessage]:
        match run.compactor:
            case Summarize() as config:
                return await summary(self._calls, run, config, billed)
            case Webhook() as config:
                run = await self._inlined(run)
                return await webhook_replacement(self._calls, run, config, self._now_ms())
        raise AssertionError(f"no compactor for {type(run.compactor).__name__}")

    async def _inlined(self, run: CompactorRun) -> CompactorRun:
        """Load the attachments of the messages that a webhook is about to summarize. Returns a copy
        of `run` with the files' content in place of references."""
        try:
            messages = await self._with_files(run.context_id, run.messages)
        except ApiError as error:
            raise RunError("conflict", error.message, blames_endpoint=False) from None
        return replace(run, messages=messages)

    async def _write(self, run: CompactorRun, messages: list[NewMessage]) -> None:
        request = Compact(
            messages,
            run.covers,
            if_version=run.version,
            key=run.name,
            if_incarnation=run.incarnation,
        )
        for left in reversed(range(WRITE_TRIES)):
            try:
                await self._runs.turn()
                await self._compact(run.context_id, request)
                return
            except (Unavailable, Overloaded, OutcomeUnknown) as error:
                if not left:
                    raise RunError("write", error.message, blames_endpoint=False) from None
                await asyncio.sleep(WRITE_PAUSE_S)
            except ApiError as error:
                if isinstance(error, _LATE) or error.details.get("field") == "covers":
                    text = "The messages were rewritten or deleted before the result arrived."
                    raise RunError("conflict", text, blames_endpoint=False) from None
                raise RunError("refused", error.message) from None

    async def _fail(self, run: CompactorRun, error: RunError) -> None:
        self.health.count(error.cause)
        logger.warning(
            "a compaction failed: %s",
            error,
            extra={
                "event": "compaction_failed",
                "context_id": run.context_id,
                "policy": run.policy,
                "cause": error.cause,
                "reason": str(error),
            },
        )
        max_s = KEY_BACKOFF_MAX_S if error.cause in ("login", "key") else BACKOFF_MAX_S
        backoff = Backoff(self._options.backoff_s, max_s)
        pause_s = max(backoff.pause_s(run.failures, self._jitter()), error.retry_after_s)
        pause_ms = round(1000 * pause_s)
        works = self._loop.time() < self._works_until_s.get(run.policy, 0)
        blames_policy = error.blames_endpoint or (isinstance(error, Refused) and not works)
        await self._runs.fail(run, str(error), pause_ms, blames_policy=blames_policy)


# --- configurations that keep failing ------------------------------------------------------------

FAILURES_MAX = 5
"""The number of consecutive failures after which calls to a summarizing model or webhook are
paused."""

CIRCUIT_BACKOFF = Backoff(first_s=10.0, max_s=300.0)

FORGOTTEN_S = 900.0
"""Seconds without a call after which the failures of a model or webhook are forgotten. This exceeds
the longest retry delay, so failures are never forgotten between retries."""


@dataclass(slots=True)
class _Circuit:
    failures: int = 0
    until_s: float = 0.0
    """The earliest time, in seconds, at which a failing summary model or webhook may be called
    again."""
    held_until_s: float = 0.0
    """The end of the pause that the endpoint has asked for."""


class Circuits:
    """Circuit breakers that pause the calls to a model or webhook that keeps failing. Times are
    monotonic seconds.

    There is one breaker per tenant and configuration, not per URL. So one policy's wrong API key,
    or timeouts caused by one tenant's messages, do not pause the others.
    """

    def __init__(self) -> None:
        self._failing: dict[Hashable, _Circuit] = {}

    def allows(self, config: Hashable, now_s: float) -> bool:
        """Return whether the circuit breaker allows a call to the summarizing model or webhook that
        `config` identifies. After repeated failures, it allows only an occasional trial call."""
        circuit = self._failing.get(config)
        if circuit is not None and now_s < circuit.held_until_s:
            return False
        if circuit is None or circuit.failures < FAILURES_MAX:
            return True
        if now_s < circuit.until_s:
            return False
        circuit.until_s = now_s + CIRCUIT_BACKOFF.pause_s(circuit.failures - FAILURES_MAX)
        return True

    def note(self, config: Hashable, now_s: float, *, has_failed: bool) -> bool:
        """Record whether a call to a summarizing model or webhook has failed. `config` identifies
        which one was called.

        Returns True if this failure has just tripped the circuit breaker, which suspends further
        calls.
        """
        if not has_failed:
            self._failing.pop(config, None)
            return False
        circuit = self._failing.setdefault(config, _Circuit())
        circuit.failures += 1
        circuit.until_s = now_s
        if circuit.failures < FAILURES_MAX:
            return False
        circuit.until_s = now_s + CIRCUIT_BACKOFF.pause_s(circuit.failures - FAILURES_MAX)
        return circuit.failures == FAILURES_MAX

    def hold(self, config: Hashable, until_s: float) -> None:
        """Allow no call before this time. Call `note` for the failure first."""
        self._failing[config].held_until_s = until_s

    def is_open(self, config: Hashable) -> bool:
        """Return whether the circuit breaker for a summary model or webhook (`config`) has tripped
        after repeated failures. Only occasional trial calls are then allowed."""
        return config in self._failing and self._failing[config].failures >= FAILURES_MAX

    def open_count(self, now_s: float) -> int:
        """Count the summarizing models and webhooks that are paused after repeated failures, or
        were paused within the last `FORGOTTEN_S` seconds."""
        return sum(
            circuit.failures >= FAILURES_MAX and now_s < circuit.until_s + FORGOTTEN_S
            for circuit in list(self._failing.values())
        )
