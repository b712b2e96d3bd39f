#!/usr/bin/env bash
# aiohttp 3.14.5: the server keeps a response with its whole body after it is sent, until the next
# request on that connection. So a pool of idle clients holds one large response each, which no limit
# on requests in progress counts. Setting `body` to None after `write_eof` frees it.
#
# Installs the package into a temporary folder, leaves 20 connections on loopback idle after a
# response of 1 MB, and fails if the output changes. Needs Python 3.11 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check aiohttp==3.14.5

cat > "$folder/ask.py" <<'PYTHON'
import asyncio
import tracemalloc

import aiohttp
from aiohttp import web


async def answer(request):
    response = web.Response(body=bytes(1_000_000))
    if request.path == "/cleared":
        await response.prepare(request)
        await response.write_eof()
        response.body = None
    return response


async def main():
    print("aiohttp", aiohttp.__version__)
    app = web.Application()
    app.router.add_get("/{name}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    for name in ("plain", "cleared"):
        tracemalloc.start()
        sessions = [aiohttp.ClientSession() for _ in range(20)]
        for session in sessions:
            async with session.get(f"http://127.0.0.1:{runner.addresses[0][1]}/{name}") as response:
                async for _ in response.content.iter_any():
                    pass
        blocks = tracemalloc.take_snapshot().traces
        print(f"{name}: {sum(block.size >= 1_000_000 for block in blocks)} bodies are in memory")
        tracemalloc.stop()
        for session in sessions:
            await session.close()
    await runner.cleanup()


asyncio.run(main())
PYTHON

diff - <("$folder/venv/bin/python" "$folder/ask.py" | tee /dev/stderr) <<'OUTPUT'
aiohttp 3.14.5
plain: 20 bodies are in memory
cleared: 0 bodies are in memory
OUTPUT
