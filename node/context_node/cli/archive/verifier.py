"""`contextstore verify-archive`: compares each context of a cluster with its archive.

Both lists are ordered by id and read in parallel, with at most `concurrency` contexts in progress.
Messages that are not archived yet are reported separately from missing ones. Differences that
concurrent changes can cause are checked again before they are reported.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from context_node.archive.errors import ArchiveError
from context_node.archive.reader import ArchivedContextRow, ArchiveReader, Stray
from context_node.archive.rows import verified
from context_node.backup.row_checks import MALFORMED
from context_node.cli.archive.comparison import Ranges, archived_bodies, compare_messages
from context_node.cli.remote.client import REQUEST_ERRORS, context_path, find_context, list_contexts
from context_node.cli.remote.progress import ProgressBar
from context_node.contexts.shard.context import read_meta, read_open_message
from context_node.contexts.window.items import info_decoder
from contextstore import AsyncStore, NotFound, ServerError, Unavailable

PAGE_BYTES = 1 << 20
FINDINGS_MAX = 1_000
AGAIN_S = 3.0
"""Time before rows that seem left over are checked again, because purges reach the archive with a
delay."""

SUSPECTS_MAX = 10_000
"""Maximum number of such rows to check again. A running purge would not leave more."""

LATE = "not archived yet"


class Discrepancy(NamedTuple):
    """A difference between cluster and archive."""

    kind: str
    context_id: str
    what: str


@dataclass(slots=True)
class VerifyReport:
    """The results of a run. `findings` has the first `FINDINGS_MAX`; `kinds` counts all of them by
    kind."""

    contexts: int = 0
    messages: int = 0
    size_bytes: int = 0
    late_messages: int = 0
    kinds: Counter[str] = field(default_factory=Counter)
    findings: list[Discrepancy] = field(default_factory=list)

    @property
    def differences(self) -> int:
        return sum(count for kind, count in self.kinds.items() if kind != LATE)


class Verifier:
    """One run of `verify-archive`."""

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        progress: ProgressBar,
        *,
        concurrency: int = 8,
    ) -> None:
        self.report = VerifyReport()
        self._client, self._archive, self._progress = client, archive, progress
        self._concurrency = concurrency
        self._suspects: list[ArchivedContextRow] = []

    async def run(self, prefix: str) -> VerifyReport:
        """Compare all contexts whose id starts with `prefix`. Raises `ContextStoreError` or
        `ArchiveError`."""
        free = asyncio.Semaphore(self._concurrency)
        try:
            async with (
                asyncio.TaskGroup() as tasks,
                aclosing(self._archive.contexts(prefix)) as rows,
                aclosing(list_contexts(self._client, prefix, status="any")) as views,
            ):
                async for view, archived in merged_by_id(views, rows):
                    await free.acquire()
                    tasks.create_task(self._one(view, archived, free))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        await self._left_over()
        async with aclosing(self._archive.stray(prefix)) as strays:
            async for stray in strays:
                await self._stray(stray)
        return self.report

    async def _one(
        self,
        view: dict[str, Any] | None,
        rows: Sequence[ArchivedContextRow],
        free: asyncio.Semaphore,
    ) -> None:
        try:
            own = None if view is None else int(view["incarnation"])
            for row in rows:
                if row.incarnation != own and len(self._suspects) < SUSPECTS_MAX:
                    self._suspects.append(row._replace(node_data=None))
                elif row.incarnation != own:
                    self._report_left_over(row)
            if view is not None:
                await self._context(
                    view, next((row for row in rows if row.incarnation == own), None)
                )
        finally:
            free.release()
        report = self.report
        report.contexts += 1
        text = (
            f"{report.contexts:,} contexts, {report.messages:,} messages,"
            f" {report.size_bytes / 1e6:,.0f} MB"
        )
        self._progress.reached(
            report.contexts,
            text + (f", {report.differences:,} differences" if report.differences else ""),
        )

    def _found(self, kind: str, context_id: str, what: str) -> None:
        self.report.kinds[kind] += 1
        if len(self.report.findings) < FINDINGS_MAX:
            self.report.findings.append(Discrepancy(kind, context_id, what))

    async def _left_over(self) -> None:
        """Check again the archived contexts that the cluster did not list. They may have been
        created or purged in the meantime; report the others as left over."""
        if not self._suspects:
            return
        await asyncio.sleep(AGAIN_S)
        for row in self._suspects:
            if await self._archive.position(row.id, row.incarnation) is None:
                continue
            found = await find_context(self._client, row.id)
            if found is None or int(found["incarnation"]) != row.incarnation:
                self._report_left_over(row)

    def _report_left_over(self, row: ArchivedContextRow) -> None:
        self._found(
            "left over",
            row.id,
            f"incarnation {row.incarnation}, {row.archived_seq:,} messages: not in the cluster",
        )

    async def _context(self, view: dict[str, Any], row: ArchivedContextRow | None) -> None:
        context_id, incarnation, upto = (
            view["id"],
            int(view["incarnation"]),
            int(view["archived_seq"]),
        )
        late = int(view["last_seq"]) - upto
        if late and row is not None:
            late -= await self._has_open_message(row, int(view["last_seq"]))
        if late:
            self.report.late_messages += late
            self._found(LATE, context_id, f"{late:,} messages, from {upto + 1} on")
        position = None if row is None else row.archived_seq
        if upto > (position or 0):
            # These messages may have been archived after the archive's contexts were listed.
            position = await self._archive.position(context_id, incarnation)
        if upto > (position or 0):
            state = (
                "the context has no row"
                if position is None
                else f"the context's row has {position}"
            )
            self._found("missing", context_id, f"{upto:,} messages were confirmed, but {state}")
        try:
            result = await compare_messages(
                self._client, self._archive, context_id, incarnation, upto
            )
        except REQUEST_ERRORS as failure:
            await self._unreadable(context_id, incarnation, upto, failure)
            return
        self.report.messages += result.messages
        self.report.size_bytes += result.size_bytes
        if result.missing.count:
            self._found(
                "missing", context_id, f"{result.missing.count:,} messages: {result.missing}"
            )
        if result.patched.count:
            what = f"the metadata of {result.patched.count:,} messages: {result.patched}"
            self._found("differs" if await self._is_current(row) else LATE, context_id, what)
        if result.differing.count:
            self._found(
                "differs", context_id, f"{result.differing.count:,} messages: {result.differing}"
            )
        if row is not None:
            await self._files(row, upto)

    async def _files(self, row: ArchivedContextRow, upto: int) -> None:
        """Check the files of the archived messages up to `upto` against their hashes."""
        with suppress(*MALFORMED):
            record = row.node_data and verified(row.node_data, row.id, row.incarnation)
            if record and not read_meta(record).rows.file_changes:
                return
        digests: set[bytes] = set()
        read, first = partial(self._archive.messages, row.id, row.incarnation), 1
        while first <= upto and (page := await read(first, upto, bytes_max=PAGE_BYTES)):
            for message in page:
                with suppress(*MALFORMED):  # it is reported already
                    digests.update(file.digest for file in info_decoder.decode(message.info).files)
            first = page[-1].seq + 1
        for digest in digests:
            if (content := await self._archive.file(row.id, row.incarnation, digest)) is not None:
                self.report.size_bytes += len(content)
                continue
            path = f"{context_path(row.id)}/files/{digest.hex()}"
            with suppress(NotFound):  # It was erased in the meantime.
                with suppress(Unavailable, ServerError):
                    await self._client.download(path, lambda chunks: anext(chunks, b""), retry_s=0)
                self._found("missing", row.id, f"the file {digest.hex()}, or it is damaged")

    async def _is_current(self, row: ArchivedContextRow | None) -> bool:
        """Whether the context has not changed since its row was listed."""
        record = row and row.node_data and await self._archive.record(row)
        if row is None or not record:
            return False
        found = await find_context(self._client, row.id)
        return found is not None and found["revision"] == read_meta(record).revision

    async def _has_open_message(self, row: ArchivedContextRow, seq: int) -> bool:
        """Whether the archive has message `seq` as an open one."""
        try:
            record = await self._archive.record(row)
            if record is None:
                return False
            return read_meta(record).open_seq == seq and read_open_message(record) is not None
        except (ArchiveError, *MALFORMED):
            return False

    async def _unreadable(
        self, context_id: str, incarnation: int, upto: int, failure: Exception
    ) -> None:
        """Report a history that the cluster did not return, unless the context was purged.

        The reason can be a missing message in the archive, from which the cluster reads trimmed
        messages."""
        present = await find_context(self._client, context_id)
        if present is None or int(present["incarnation"]) != incarnation:
            return
        missing, seq = Ranges(), 0
        async for body in archived_bodies(self._archive, context_id, incarnation, upto):
            seq += 1
            if body is None:
                missing.add(seq, seq)
        if missing.count:
            self._found("missing", context_id, f"{missing.count:,} messages: {missing}")
        self._found("unreadable", context_id, f"the cluster does not return it: {failure}")

    async def _stray(self, stray: Stray) -> None:
        """Report archived messages that no row of a context covers, unless they are new or were
        erased in the meantime."""
        found = await find_context(self._client, stray.id)
        if found is not None and int(found["incarnation"]) != stray.incarnation:
            found = None
        if found is not None and stray.newest_seq <= int(found["last_seq"]):
            return
        if await self._archive.newest_seq(stray.id, stray.incarnation) < stray.newest_seq:
            return  # The messages were erased in the meantime.
        if found is not None:
            what = (
                f"messages up to {stray.newest_seq}, but the cluster's newest is"
                f" {found['last_seq']}"
            )
        else:
            what = f"incarnation {stray.incarnation}, {stray.messages:,} messages without a context"
        self._found("left over", stray.id, what)


async def merged_by_id(
    views: AsyncIterator[dict[str, Any]], rows: AsyncIterator[ArchivedContextRow]
) -> AsyncIterator[tuple[dict[str, Any] | None, list[ArchivedContextRow]]]:
    """Merge both lists, which are ordered by id. Yields the cluster's context (None if missing) and
    the archive's rows for each id."""
    view, row = await anext(views, None), await anext(rows, None)
    while view is not None or row is not None:
        ids = ([str(view["id"])] if view is not None else []) + (
            [row.id] if row is not None else []
        )
        context_id = min(ids)
        here, there = None, []
        if view is not None and view["id"] == context_id:
            here, view = view, await anext(views, None)
        while row is not None and row.id == context_id:
            there.append(row)
            row = await anext(rows, None)
        yield here, there
