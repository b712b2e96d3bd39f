"""The TypeScript client under faults: a program that has no error handling of its own."""

import asyncio
import json
import os

from support.clients.typescript_client import CLIENT
from support.fault_runs.chaos_run import ChaosRun
from support.fault_runs.histories import Rule, Violation


class TypescriptRun(ChaosRun):
    """A `ChaosRun` whose load is `test/fault-run.mjs`, which also checks the result."""

    slowest_s = 0.0

    async def _client(self, number: int) -> None:
        """Overrides the clients without the library."""
        if number > 0:
            return
        process = await asyncio.create_subprocess_exec(
            "node",
            "test/fault-run.mjs",
            cwd=CLIENT,
            env={**os.environ, "CONTEXTSTORE_URL": ",".join(each.url for each in self.machines)},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        ending = asyncio.create_task(process.wait())
        stopping = asyncio.create_task(self._stop.wait())
        try:
            # A program that has found a fault ends before it is told to.
            await asyncio.wait({ending, stopping}, return_when=asyncio.FIRST_COMPLETED)
            async with asyncio.timeout(120.0):
                output, errors = await process.communicate(b"")
        finally:
            stopping.cancel()
            if process.returncode is None:
                process.kill()
            await ending
        if process.returncode:
            self.report.violations.append(Violation(Rule.FAULT, errors.decode()[-2000:]))
            return
        found = json.loads(output)
        self.report.acknowledged = found["appended"]
        self.slowest_s = found["slowest_s"]

    async def _validate(self) -> None:
        """The program has checked the result itself."""
