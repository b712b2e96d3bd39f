"""Runs `contextstore gateway`, and calls it."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import httpx

from support.gateway.model_server import KEY, Json
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_command


@dataclass
class Gateway:
    url: str
    """With `/v1`."""
    running: RunningNode
    http: httpx.Client

    def post(self, input: Any = None, **body: Any) -> httpx.Response:
        return self.http.post("/responses", json={"model": "chat", "input": input, **body})

    def chat(self, messages: list[Json], **body: Any) -> httpx.Response:
        return self.http.post(
            "/chat/completions", json={"model": "chat", "messages": messages, **body}
        )

    def ask(self, input: Any, after: Json | None = None, **body: Any) -> Json:
        """A response that has succeeded, and that follows the response `after`."""
        response = self.post(
            input, **body, **({"previous_response_id": after["id"]} if after else {})
        )
        assert response.status_code == 200, response.text
        found: Json = response.json()
        return found

    @contextmanager
    def streaming(self, input: Any, **body: Any) -> Iterator[Iterator[Json]]:
        """The events as they come."""
        body = {"model": "chat", "input": input, "stream": True, **body}
        with self.http.stream("POST", "/responses", json=body) as response:
            assert response.status_code == 200, response.read()
            lines = response.iter_lines()
            yield (json.loads(line[6:]) for line in lines if line.startswith("data: {"))

    def events(self, input: Any, **body: Any) -> list[Json]:
        with self.streaming(input, **body) as events:
            return [*events]


def announced_url(running: RunningNode) -> str:
    """Waits until the gateway of a process listens."""

    def found() -> list[str]:
        assert running.process.poll() is None, "".join(running.errors)
        return re.findall(r'Gateway: ([^\s"]+)', "".join([*running.errors]))

    wait_until(found, "the gateway listens")
    return found()[0]


@contextmanager
def running_gateway(
    store_url: str | None,
    upstream: str,
    *options: str,
    key: str = "any",
    authority: str = "",
    upstream_key: str = KEY,
    fresh: bool = False,
) -> Iterator[Gateway]:
    """On a free port. Its calls have this key. `fresh`: in a new interpreter, as for measuring
    its memory."""
    words = [
        "gateway",
        "--port",
        "0",
        *(("--url", store_url) if store_url else ()),
        "--upstream",
        upstream,
        *options,
    ]
    variables = {"UPSTREAM_API_KEY": upstream_key, "CONTEXTSTORE_CA_CERT": authority}
    with running_command(words, ready=False, fresh=fresh, **variables) as running:
        url, headers = announced_url(running), {"Authorization": f"Bearer {key}"}
        with httpx.Client(base_url=url, headers=headers, timeout=120, trust_env=False) as http:
            yield Gateway(url, running, http)
        assert "Traceback" not in (log := "".join(running.errors)), log


def recordings(gateway: Gateway, outcome: str = r"\w+") -> float:
    """The number of recordings that have ended, by default in any way."""
    page = gateway.http.get(gateway.url.replace("/v1", "/metrics")).text
    return sum(map(float, re.findall(rf'recordings_total{{outcome="{outcome}"}} (\S+)', page)))


def context_of(response: Json) -> str:
    """The id of the context that has a response."""
    return f"conv_{response['id'][5:19]}"


def user(content: str) -> Json:
    return {"role": "user", "content": content}


def answer_with_id(response: Json) -> Json:
    """The answer's text, as a client that keeps the ids of items sends it back."""
    item = response["output"][-1]
    return {"id": item["id"], "role": "assistant", "content": item["content"][0]["text"]}


def reference(item: Json) -> Json:
    return {"type": "item_reference", "id": item["id"]}


def error_of(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]


WEATHER = {"type": "function", "name": "weather", "parameters": {"type": "object"}}
