"""A node's process whose resident memory a test can read."""

import io
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from support.api.http_api import JSON
from support.nodes.processes import running_node

needs_proc = pytest.mark.skipif(
    not Path("/proc/self/clear_refs").exists(), reason="needs Linux's /proc"
)


class Measured:
    """A node's process, and a client."""

    def __init__(self, pid: int, url: str, session: aiohttp.ClientSession) -> None:
        self.url, self.session = url, session
        self._folder = Path(f"/proc/{pid}")

    def mib(self, name: str) -> int:
        """VmRSS is the resident memory, and VmHWM its peak."""
        found = re.search(rf"{name}:\s*(\d+)", (self._folder / "status").read_text())
        assert found
        return int(found[1]) >> 10

    def reset_peak(self) -> int:
        (self._folder / "clear_refs").write_text("5")
        return self.mib("VmRSS")

    async def append(self, context_id: str, content: Any) -> None:
        body = io.BytesIO(json.dumps({"message": {"role": "user", "content": content}}).encode())
        url = f"{context_id}/messages?create=true"
        response = await self.session.post(url, data=body, headers=JSON)
        assert response.status == 201, await response.text()


@asynccontextmanager
async def measured_node(folder: Path, limit: str) -> AsyncIterator[Measured]:
    with running_node(folder, "--memory-limit", limit, fresh=True) as node:
        url, connector = f"{node.url}/v1/contexts/", aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(url, connector=connector) as session:
            yield Measured(node.process.pid, node.url, session)
