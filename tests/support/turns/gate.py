"""A TCP proxy that can hold all traffic back. To the server, the client then seems frozen."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import httpx


class Gate:
    def __init__(self) -> None:
        self.url = ""
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.connections: set[asyncio.Task[None]] = set()

    async def hang_up(self) -> None:
        for task in self.connections:
            task.cancel()
        await asyncio.gather(*self.connections, return_exceptions=True)

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                await self.is_open.wait()
                writer.write(data)
        writer.close()


@asynccontextmanager
async def running_gate(server_url: str) -> AsyncIterator[Gate]:
    gate, server = Gate(), httpx.URL(server_url)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back, forth = await asyncio.open_connection(server.host, server.port)
        try:
            await asyncio.gather(gate.forward(reader, forth), gate.forward(back, writer))
        finally:
            forth.close()
            writer.close()

    listener = await asyncio.start_server(
        lambda *ends: gate.connections.add(asyncio.create_task(connect(*ends))), "127.0.0.1", 0
    )
    gate.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    try:
        yield gate
    finally:
        listener.close()
        await gate.hang_up()
