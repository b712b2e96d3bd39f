"""Monitors the object storage that holds files, and reloads its credentials when they change."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

from context_node.base.security.files import LOOK_S, WatchedSecret
from context_node.control.health.services import ServiceHealth
from context_node.jobs.backup.destination import Destination, open_destination
from context_node.jobs.backup.errors import AccessDenied, BackupError, BackupFailed, BackupRefused
from context_node.service.files.leftovers import Leftovers

PROBE_S = 20.0
"""The interval between health checks of the object storage."""

PROBE_TIMEOUT_S = 15.0
PROBE_PATH = "probe"
"""The path that the object storage's health check lists and reads. Nothing is stored there, so the
check transfers no data."""


def open_bucket(url: str, credentials_dir: Path | None) -> Destination:
    """Open the object storage at `url`, or raise `BackupRefused` if it is misconfigured.

    Credentials come from environment variables such as `AWS_ACCESS_KEY_ID`. A file of the same name
    in `credentials_dir` takes precedence.
    """
    if credentials_dir is None:
        return open_destination(url, os.environ)
    try:
        credentials = {
            path.name: path.read_text("ascii").strip()
            for path in credentials_dir.iterdir()
            if path.name.startswith(("AWS_", "AZURE_", "GOOGLE_"))
        }
    except OSError, UnicodeDecodeError:
        credentials = {}
    # Only Google's key, a JSON document, has several lines.
    lines = [value for name, value in credentials.items() if not name.startswith("GOOGLE_")]
    if not credentials or not all(line.isprintable() for line in lines):
        raise AccessDenied(
            f"{credentials_dir} has no usable credentials. It needs readable files such as"
            " AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, each with one line of ASCII."
        )
    return open_destination(url, os.environ, credentials=credentials)


class BucketWatch:
    """Checks regularly that the object storage for attached files can be read, and reports the
    result in `health`. It also reports `leftovers`, and failed writes, which it gets from the
    `write_error` callback."""

    def __init__(
        self,
        bucket: Destination,
        credentials_dir: Path | None,
        write_error: Callable[[], BackupError | None],
        leftovers: Leftovers,
    ) -> None:
        self.health = ServiceHealth()
        self._bucket = bucket
        self._credentials_dir = credentials_dir
        self._write_error = write_error
        self._leftovers = leftovers
        self._secret = WatchedSecret(credentials_dir)
        self._is_outdated = credentials_dir is not None

    async def run(self) -> None:
        """Monitor the health of the bucket that stores attached files, until cancelled. A test read
        is made every `PROBE_S` seconds, and whenever the credentials change."""
        loop = asyncio.get_running_loop()
        probe_at_s, probe_error, last = 0.0, None, None
        while True:
            if self._secret.has_changed():
                self._is_outdated, probe_at_s = True, 0.0
            if loop.time() >= probe_at_s:
                probe_error = await self._probe()
                probe_at_s = loop.time() + PROBE_S
                if probe_error is None:
                    await self._leftovers.refresh()
            error = probe_error or self._write_error()
            if error is None:
                self.health.set_healthy(self._leftovers.advice)
            elif error is not last:
                self._note(error)
            last = error
            await asyncio.sleep(LOOK_S)

    async def _probe(self) -> BackupError | None:
        url = self._bucket.url
        try:
            if self._is_outdated:
                self._bucket.adopt(await asyncio.to_thread(open_bucket, url, self._credentials_dir))
                self._is_outdated = False
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                # Only a listing tells a missing bucket from a missing object.
                async for _ in self._bucket.files(PROBE_PATH):
                    pass
                await self._bucket.get(PROBE_PATH)
        except BackupError as error:
            return error
        except TimeoutError:
            return BackupFailed(f"{url} did not respond within {PROBE_TIMEOUT_S:g} s.")
        return None

    def _note(self, error: BackupError) -> None:
        cause = "config" if isinstance(error, BackupRefused) else "unreachable"
        cause = "login" if isinstance(error, AccessDenied) else cause
        self.health.count(cause)
        # The messages contain durations. The first one stays, so that the status is stable.
        if cause != self.health.view.cause:
            self.health.set_failing(cause, str(error))
