"""Three node processes with a key file, and clients with its keys."""

import itertools
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
from msgspec.structs import replace

from context_node.base.security.api_keys import create_key, list_keys, write_keys
from context_node.base.security.key_format import Scope
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, three_nodes


@dataclass
class Caller:
    """Sends each request with one key to the next of `urls`."""

    http: httpx.Client
    urls: Iterator[str]
    key: str
    prefix: str

    @property
    def id(self) -> str:
        return self.key.split("_")[1]

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.key}"}

    def send(self, method: str, path: str, body: Any = None, **headers: str) -> httpx.Response:
        """Of a stream it reads the replay. `_` in the name of a header is `-`."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        sent |= {**self.headers, "Accept": "text/event-stream"}
        with self.http.stream(method, next(self.urls) + path, json=body, headers=sent) as response:
            content = b""
            for chunk in response.iter_bytes():
                content += chunk
                if b"event: context" in content and path.partition("?")[0].endswith("/stream"):
                    break
        kept = {name: value for name, value in response.headers.items() if "encoding" not in name}
        return httpx.Response(response.status_code, headers=kept, content=content)

    def call(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """The JSON of a request that must succeed."""
        response = self.send(method, path, body, **headers)
        assert response.status_code < 300, (method, path, response.text)
        return response.json() if response.content else None

    def say(self, context_id: str, text: str, **headers: str) -> httpx.Response:
        body = {"message": {"role": "user", "content": text}}
        return self.send("POST", f"/v1/contexts/{context_id}/messages?create=true", body, **headers)


@dataclass
class TenantCluster:
    nodes: list[RunningNode]
    file: Path
    http: httpx.Client
    admin: Caller

    def tenant(self, prefix: str, **limits: Any) -> Caller:
        """A new key, once all nodes have it."""
        key = create_key(self.file, f"name-of-{prefix}", prefix=prefix, **limits)
        self._wait_for(key.stored.id, prefix)
        return Caller(self.http, itertools.cycle(self.urls), key.plain, prefix)

    def change(self, caller: Caller, **fields: Any) -> None:
        """Change the line of a key. The nodes notice it soon."""
        keys = list_keys(self.file)
        write_keys(self.file, [replace(k, **fields) if k.id == caller.id else k for k in keys])

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes if node.process.poll() is None]

    def _wait_for(self, key_id: str, prefix: str) -> None:
        def is_known() -> bool:
            return all(key_id in self.http.get(f"{url}/metrics").text for url in self.urls)

        for node in self.nodes:
            if node.process.poll() is None:
                node.send(signal.SIGHUP)
        wait_until(is_known, f"all nodes to have the key for {prefix}")


@contextmanager
def tenant_cluster(folder: Path) -> Iterator[TenantCluster]:
    """Start the nodes, or those of an earlier call again."""
    file = folder / "keys.jsonl"
    key = create_key(file, "admin", Scope).plain
    with (
        three_nodes(folder, "--api-keys-file", str(file), key=key) as nodes,
        httpx.Client(timeout=30) as http,
    ):
        urls = itertools.cycle([node.url for node in nodes])
        yield TenantCluster(nodes, file, http, Caller(http, urls, key, ""))
