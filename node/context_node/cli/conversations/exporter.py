"""`contextstore export`: writes contexts as lines of the file format that `import` reads.

Contexts are ordered by id, so an interrupted export continues after the id of its last complete
line. Only complete lines are written to the output. Each context in progress uses at most
`SPOOL_BYTES` of memory; larger ones are buffered in a temporary file.
"""

import asyncio
import os
import shutil
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlencode

import msgspec

from context_node.cli.conversations.named_policies import ExportedPolicies
from context_node.cli.remote.client import Client, ResponseError, RetriesExhausted, context_path
from context_node.cli.remote.progress import ProgressBar
from context_node.http.schema.exported import exported_fields
from context_node.server.exits import CannotStart

SPOOL_BYTES = 4 << 20
ATTEMPTS_MAX = 4
TAIL_BYTES = 1 << 16


@dataclass(slots=True)
class ExportReport:
    contexts: int = 0
    messages: int = 0
    skipped: int = 0
    failed: int = 0


@dataclass(frozen=True, slots=True)
class Exported:
    """The complete line of one context, ready to be copied to the output."""

    line: IO[bytes]
    messages: int


class Exporter:
    """One run of an export."""

    def __init__(
        self, client: Client, out: IO[bytes], progress: ProgressBar, *, concurrency: int = 4
    ) -> None:
        self.report = ExportReport()
        self._client = client
        self._out = out
        self._progress = progress
        self._concurrency = concurrency
        self._policies = ExportedPolicies(client, progress.say)

    async def run(self, selector: Mapping[str, str], after: str = "") -> ExportReport:
        """Export contexts, ordered by id. `selector` is the query of `GET /v1/export`; an empty one
        selects all active contexts.

        `after` is the last id that an earlier run wrote; contexts up to it are skipped."""
        waiting: deque[tuple[str, asyncio.Task[Exported]]] = deque()
        try:
            async for view in self._selected(selector) if selector else self._client.contexts(""):
                if after and view["id"] <= after:
                    self.report.skipped += 1
                    continue
                waiting.append((view["id"], asyncio.create_task(self._spool(view))))
                if len(waiting) >= self._concurrency:
                    await self._write(*waiting.popleft())
            while waiting:
                await self._write(*waiting.popleft())
        finally:
            for _, task in waiting:
                task.cancel()
            await asyncio.gather(*(task for _, task in waiting), return_exceptions=True)
        self._out.flush()
        return self.report

    async def _selected(self, selector: Mapping[str, str]) -> AsyncIterator[dict[str, Any]]:
        """Views that have only the id. Contexts are then read one by one, so that each can be
        retried."""
        path = f"/v1/export?{urlencode({**selector, 'ids_only': 'true'})}"
        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                async with self._client.stream(path) as content:
                    ids = {msgspec.json.decode(line)["id"] async for line in content}
                break
            except RetriesExhausted:
                if attempt == ATTEMPTS_MAX:
                    raise
                await self._client.pause(attempt)
        for context_id in sorted(ids):
            yield {"id": context_id}

    async def _write(self, context_id: str, task: "asyncio.Task[Exported]") -> None:
        try:
            exported = await task
        except (ResponseError, RetriesExhausted) as failure:
            if isinstance(failure, ResponseError) and failure.status == 404:
                return  # The context was purged after it was listed.
            self.report.failed += 1
            self._progress.say(f"{context_id}: {failure}")
            return
        with exported.line as line:
            await asyncio.to_thread(copy, line, self._out)
        self.report.contexts += 1
        self.report.messages += exported.messages
        self._progress.reached(
            self.report.contexts,
            f"{self.report.contexts:,} contexts, {self.report.messages:,} messages",
        )

    async def _spool(self, view: dict[str, Any]) -> Exported:
        """Fetch the line of one context into a temporary file, so that a lost connection leaves no
        partial line in the output."""
        for attempt in range(ATTEMPTS_MAX):
            spool = tempfile.SpooledTemporaryFile(max_size=SPOOL_BYTES)  # noqa: SIM115 - `_write` closes it
            try:
                messages = await self._fill(view, spool)
                return Exported(spool, messages)
            except RetriesExhausted:
                spool.close()
                if attempt + 1 == ATTEMPTS_MAX:
                    raise
                await self._client.pause(attempt)
            except BaseException:
                spool.close()
                raise
        raise AssertionError("unreachable: the last attempt returns or raises")

    async def _fill(self, view: dict[str, Any], spool: IO[bytes]) -> int:
        # A list has neither instructions nor tools. Empty ones hide those of a named policy.
        has_preamble = view.keys() & {"instructions_tokens", "tools_tokens"}
        if "policy" not in view or has_preamble or "ref" in view["policy"]:
            view = (await self._client.call("GET", context_path(view["id"]))).body
        fields = exported_fields(view)
        if "ref" in view["policy"]:
            name = fields.pop("policy")["ref"]
            fields |= await self._policies.fields(name)
        spool.write(msgspec.json.encode(fields)[:-1] + b',"messages":[')
        count, rest = 0, bytearray()
        async with self._client.stream(context_path(view["id"]) + "/export") as content:
            async for chunk in content.iter_any():
                rest += chunk
                if b"\n" not in chunk:  # A line with a file has thousands of chunks.
                    continue
                *lines, rest = rest.split(b"\n")
                for line in lines:
                    if line:
                        spool.write(b"," + line if count else line)
                        count += 1
        if rest:
            raise RetriesExhausted("the response ended in the middle of a message")
        spool.write(b"]}\n")
        return count


def copy(line: IO[bytes], out: IO[bytes]) -> None:
    line.seek(0)
    shutil.copyfileobj(line, out, 1 << 20)


def resume_point(path: Path) -> str:
    """Remove an incomplete last line and return the id of the last complete line; empty if there is
    none. Raises `CannotStart` if the file is not an export."""
    try:
        with path.open("r+b") as file:
            end = whole_lines_end(file)
            file.truncate(end)
            if not end:
                return ""
            file.seek(line_start(file, end - 1))
            found = msgspec.json.decode(file.readline())
            return str(found["id"])
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise CannotStart(f"{path} cannot be continued: {error.strerror}.") from error
    except (msgspec.DecodeError, UnicodeDecodeError, KeyError, TypeError) as error:
        raise CannotStart(
            f"{path} is not an export, because its last line is not a conversation. Use another"
            " file."
        ) from error


def whole_lines_end(file: IO[bytes]) -> int:
    """The position after the last complete line."""
    return line_start(file, file.seek(0, os.SEEK_END))


def line_start(file: IO[bytes], before: int) -> int:
    """The position after the last newline in the first `before` bytes; 0 if there is none."""
    while before > 0:
        start = max(0, before - TAIL_BYTES)
        file.seek(start)
        position = file.read(before - start).rfind(b"\n")
        if position >= 0:
            return start + position + 1
        before = start
    return 0
