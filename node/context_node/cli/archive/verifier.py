"""Compares a cluster with its archive, for `contextstore archive verify` and after a restore.

Each context is compared message by message. Both sides are streamed, so a long chat needs little
memory.

The cluster may be in use meanwhile. So messages that are still waiting to be archived are not
reported as missing, and any difference that a concurrent write could explain is checked again
first.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from context_node.cli.remote.client import (
    HISTORY_RETRY_S,
    REQUEST_ERRORS,
    context_path,
    find_context,
    lines,
    list_contexts,
)
from context_node.cli.remote.concurrency import for_each
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader, Stray
from context_node.jobs.archive.rows import verified
from context_node.jobs.backup.row_checks import MALFORMED
from context_node.service.history import patched_body, without_marks
from context_node.state.messages.file_references import for_clients
from context_node.state.messages.inline_files import split_at_stubs, written
from context_node.state.shard.context import CopiedMessage, read_meta, read_unsealed
from context_node.state.window.stored_items import info_decoder
from context_windows.messages.file_stubs import file_keys
from contextstore import AsyncStore, NotFound, ServerError, Unavailable

FINDINGS_MAX = 1_000
AGAIN_S = 3.0
"""Seconds to wait before rechecking contexts that are in the archive but not in the cluster. They
may just have been deleted, which takes a moment to reach the archive."""

SUSPECTS_MAX = 10_000
"""The maximum number of contexts to recheck after finding them in the archive but not in the
cluster.

They may just have been deleted, which takes a moment to reach the archive. Any beyond this limit
are reported without a recheck.
"""

LATE = "not archived yet"

EXPORT = "/export?media=reference&omitted=true"
"""The URL suffix for downloading a context's messages without the contents of attached files. The
files' hashes are included, which is enough for comparing with the archive."""

RANGES_MAX = 20


class Discrepancy(NamedTuple):
    """A difference between cluster and archive."""

    kind: str
    context_id: str
    what: str


@dataclass(slots=True)
class VerifyReport:
    """The result of comparing a cluster with its archive. `findings` lists the first `FINDINGS_MAX`
    differences, and `kinds` counts all differences by kind."""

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
    """Compares a cluster's contexts with its Postgres archive, for the command `archive verify`."""

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        progress: ProgressBar,
        *,
        concurrency: int,
    ) -> None:
        self.report = VerifyReport()
        self._client, self._archive, self._progress = client, archive, progress
        self._concurrency = concurrency
        self._suspects: list[ArchivedContextRow] = []

    async def run(self, prefix: str) -> VerifyReport:
        """Compare the cluster with its Postgres archive, for all contexts whose id starts with
        `prefix`. Raises `ContextStoreError` or `ArchiveError`."""
        async with (
            aclosing(self._archive.contexts(prefix, first_shard=self._archive.first_shard)) as rows,
            aclosing(list_contexts(self._client, prefix, status="any")) as views,
        ):
            pairs = _merged_by_id(views, rows)
            await for_each(pairs, lambda pair: self._one(*pair), self._concurrency)
        await self._left_over()
        async with aclosing(self._archive.stray(prefix)) as strays:
            async for stray in strays:
                await self._stray(stray)
        return self.report

    async def _one(self, view: dict[str, Any] | None, rows: Sequence[ArchivedContextRow]) -> None:
        own = None if view is None else int(view["incarnation"])
        for row in rows:
            if row.incarnation != own and len(self._suspects) < SUSPECTS_MAX:
                # The record is dropped, because thousands of these rows may wait in memory.
                self._suspects.append(row._replace(node_data=None))
            elif row.incarnation != own:
                self._report_left_over(row)
        if view is not None:
            await self._context(view, next((row for row in rows if row.incarnation == own), None))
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
        """Report the contexts that are in the archive but not in the cluster. Each is looked up
        once more after a pause, because it may have been created or deleted during the
        comparison."""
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
        context_id, incarnation = view["id"], int(view["incarnation"])
        upto = int(view["archived_seq"])
        await self._check_position(view, row)
        if not upto:
            return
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

    async def _check_position(self, view: dict[str, Any], row: ArchivedContextRow | None) -> None:
        """Check that the archive has as many of a context's messages as it should, and report any
        that are lost or not yet copied. `view` describes the context in the cluster, and `row` is
        its row in the archive."""
        context_id, incarnation = view["id"], int(view["incarnation"])
        upto = int(view["archived_seq"])
        late = int(view["last_seq"]) - upto
        if late and row is not None:
            late -= await self._count_unsealed(row, upto, int(view["last_seq"]))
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

    async def _files(self, row: ArchivedContextRow, upto: int) -> None:
        """Report any attached files that are missing or corrupt in the archive, for a context's
        messages up to seq `upto`."""
        with suppress(*MALFORMED):
            record = row.node_data and verified(row.node_data, row.id, row.incarnation)
            # A context that never had a file needs no second pass over its history.
            if record and not read_meta(record).rows.file_changes:
                return
        digests: set[bytes] = set()
        async for _, message in self._archive.history(row.id, row.incarnation, 1, upto):
            if message is not None:
                with suppress(*MALFORMED):  # it is reported already
                    digests.update(file.digest for file in info_decoder.decode(message.info).files)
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
        """Return whether a context's row in the archive is up to date, meaning that the context has
        not changed in the cluster since."""
        record = row and row.node_data and await self._archive.record(row)
        if row is None or not record:
            return False
        found = await find_context(self._client, row.id)
        return found is not None and found["revision"] == read_meta(record).revision

    async def _count_unsealed(self, row: ArchivedContextRow, after: int, last: int) -> int:
        """Count the messages with `after < seq <= last` that are archived, but not yet in
        Postgres's messages table.

        While an answer is streaming, the archive keeps it and all later messages in the contexts
        table instead.
        """
        with suppress(ArchiveError, *MALFORMED):
            if (record := await self._archive.record(row)) and read_unsealed(record):
                meta = read_meta(record)
                return max(0, min(last, meta.last_seq) - max(after, meta.sealed_seq))
        return 0

    async def _unreadable(
        self, context_id: str, incarnation: int, upto: int, failure: Exception
    ) -> None:
        """Report that a context could not be read from the cluster.

        A gap in the archive can cause this, because the cluster reads old messages from there. So
        any gaps up to seq `upto` are reported too.
        """
        # The context may have been purged since it was listed, which is not an error.
        present = await find_context(self._client, context_id)
        if present is None or int(present["incarnation"]) != incarnation:
            return
        # Gaps in the archive can be the cause, because the cluster reads old messages from there.
        missing = Ranges()
        async for seq, message in self._archive.history(context_id, incarnation, 1, upto):
            if message is None:
                missing.add(seq)
        if missing.count:
            self._found("missing", context_id, f"{missing.count:,} messages: {missing}")
        self._found("unreadable", context_id, f"the cluster does not return it: {failure}")

    async def _stray(self, stray: Stray) -> None:
        """Report messages that are in the archive but not in the cluster.

        Both are checked again first, so that a concurrent write or erasure causes no false alarm.
        """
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


@dataclass(slots=True)
class Ranges:
    """A set of message seqs that prints as ranges, such as "1-5, 9". Long lists are cut off with
    "…"."""

    count: int = 0
    """The total number of message seqs added. It stays exact even when there are too many to list
    in the report."""
    ranges: list[tuple[int, int]] = field(default_factory=list)

    def add(self, seq: int) -> None:
        """Add a message's seq to this set of ranges. Seqs must be added in increasing order."""
        self.count += 1
        if self.ranges and self.ranges[-1][1] == seq - 1:
            self.ranges[-1] = (self.ranges[-1][0], seq)
        # One range more than is shown is kept, so that `__str__` knows when to add "…".
        elif len(self.ranges) <= RANGES_MAX:
            self.ranges.append((seq, seq))

    def __str__(self) -> str:
        texts = [
            f"{first}" if first == last else f"{first}-{last}"
            for first, last in self.ranges[:RANGES_MAX]
        ]
        return ", ".join(texts) + (", …" if len(self.ranges) > RANGES_MAX else "")


@dataclass(slots=True)
class Comparison:
    """The result of comparing one context's messages in the cluster with their copies in the
    archive."""

    messages: int = 0
    """How many of the context's messages were compared with their copies in the Postgres
    archive."""
    size_bytes: int = 0
    missing: Ranges = field(default_factory=Ranges)
    """Messages that the archive does not have."""
    differing: Ranges = field(default_factory=Ranges)
    """The seqs of the messages whose content differs between the cluster and the archive."""
    patched: Ranges = field(default_factory=Ranges)
    """The seqs of the messages that differ between cluster and archive only in their metadata. This
    is normal for a moment after a client has changed the metadata."""
    newer: int = 0
    """The number of messages that were not compared, because they are newer than the last archived
    one."""
    digest: bytes = b""
    """A hash of the compared messages, as the cluster exported them. It goes into the checksum that
    is printed after a restore."""


async def compare_messages(
    client: AsyncStore,
    archive: ArchiveReader,
    context_id: str,
    incarnation: int,
    upto: int,
    unsealed: Mapping[int, CopiedMessage] | None = None,
) -> Comparison:
    """Compare a context's messages 1 to `upto` with their copies in the Postgres archive.

    Raises `ContextStoreError` or `ArchiveError` if either side cannot be read.

    Args:
        incarnation: Tells this context apart from deleted ones with the same id.
        unsealed: The archived copies of an unfinished answer and any later messages,
            by seq. The archive keeps these outside its table of messages.
    """

    async def read(chunks: AsyncIterator[bytes]) -> Comparison:
        result, digest = Comparison(), blake2b(digest_size=32)
        patched = await archive.patched(context_id, incarnation)
        patches = {row.seq: row.members for row in patched or ()}
        history = archive.history(context_id, incarnation, 1, upto)
        async for line in lines(chunks):
            if result.messages == upto:
                result.newer += 1  # Read newer messages too, so that the connection can be reused.
                continue
            result.messages = seq = result.messages + 1
            result.size_bytes += len(line)
            digest.update(line + b"\n")
            message = unsealed[seq] if unsealed and seq in unsealed else (await anext(history))[1]
            if message is None:
                result.missing.add(seq)
                continue
            body = message.body
            if body and seq in patches:
                body = patched_body(body, patches[seq])
            body = await _with_references(archive, context_id, incarnation, body)
            line = without_marks(line)  # The archive has them in the context's row.
            if body != line:
                is_patched = _differs_in_metadata_only(body, line)
                (result.patched if is_patched else result.differing).add(seq)
        if result.messages < upto:
            raise Unavailable(f"the cluster returned only {result.messages} of {upto} messages")
        result.digest = digest.digest()
        return result

    return await client.download(context_path(context_id) + EXPORT, read, retry_s=HISTORY_RETRY_S)


async def _merged_by_id(
    views: AsyncIterator[dict[str, Any]], rows: AsyncIterator[ArchivedContextRow]
) -> AsyncIterator[tuple[dict[str, Any] | None, list[ArchivedContextRow]]]:
    """Join the cluster's contexts with the archive's rows, both ordered by id. For each id, yield
    the cluster's context (None if missing) and the archive's rows."""
    view, row = await anext(views, None), await anext(rows, None)
    while view is not None or row is not None:
        context_id = min(([view["id"]] if view else []) + ([row.id] if row else []))
        here, there = None, []
        if view is not None and view["id"] == context_id:
            here, view = view, await anext(views, None)
        while row is not None and row.id == context_id:
            there.append(row)
            row = await anext(rows, None)
        yield here, there


async def _with_references(
    archive: ArchiveReader, context_id: str, incarnation: int, body: bytes
) -> bytes:
    """Rewrite the file attachments in an archived message the way the cluster's export writes them,
    so that the two can be compared byte for byte."""
    if not (keys := file_keys([body])):
        return body
    pieces: list[bytes] = []
    # A file becomes a reference, or inline data if the message's format has no references.
    for piece in split_at_stubs(for_clients(body, keys, context_id), keys):
        if isinstance(piece, bytes):
            pieces.append(piece)
        else:
            content = await archive.file(context_id, incarnation, piece.digest)
            pieces += written([content or b""], piece.spelling)
    return b"".join(pieces)


def _differs_in_metadata_only(body: bytes, line: bytes) -> bool:
    rest = {"metadata": None, "source": None}
    return bool(body) and msgspec.json.decode(body) | rest == msgspec.json.decode(line) | rest
