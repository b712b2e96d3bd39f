"""The clients and the gateway trust a private authority from the environment, and no other."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from context_operator.credentials.certificates import issue, make_authority
from contextstore import AsyncStore, Store, Unavailable
from support.clients.typescript_client import CLIENT, build_client
from support.gateway.gateways import running_gateway
from support.gateway.model_server import running_model
from support.machine.missing import skip_outside_ci
from support.nodes.processes import running_node

pytestmark = pytest.mark.slow

NOW = datetime.now(UTC)
AUTHORITY, OTHER = make_authority("one", NOW), make_authority("two", NOW)
APP = """
import { Store } from "contextstore-client";
const chat = new Store({ retryMs: 0 }).context("typescript");
await chat.append({ role: "user", content: "Grüße" });
for await (const event of chat.follow({ afterSeq: 0 })) {
  if (JSON.stringify(event).includes("Grüße")) break;
}
await chat.window("openai");
console.log((await chat.window("openai")).request.messages[0].content);
await chat.delete();
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, pair = tmp_path_factory.mktemp("tls"), issue(AUTHORITY, ["127.0.0.1"], NOW)
    (folder / "tls.crt").write_text(pair.certificate)
    (folder / "tls.key").write_text(pair.key)
    flags = f"--tls-cert-file={folder}/tls.crt", f"--tls-key-file={folder}/tls.key"
    with running_node(folder / "node", "--shards", "1", *flags) as node:
        yield node.url


def test_the_python_client_trusts_the_authority(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    message = {"role": "user", "content": "Hello"}

    async def append() -> None:
        async with AsyncStore(url, retry_s=0) as store:
            await store.context("python").append(message)

    monkeypatch.setenv("CONTEXTSTORE_CA_CERT", OTHER.certificate + AUTHORITY.certificate)
    asyncio.run(append())
    with Store(url, retry_s=0) as store:
        assert store.context("python").window("openai").messages == [message]
    monkeypatch.setenv("CONTEXTSTORE_CA_CERT", OTHER.certificate)
    with pytest.raises(Unavailable, match="certificate"):
        asyncio.run(append())
    monkeypatch.setenv("CONTEXTSTORE_CA_CERT", "/etc/ca.crt")
    with pytest.raises(ValueError, match="not its path"):
        Store(url)


def test_the_gateway_trusts_the_authority(url: str) -> None:
    with (
        running_model(4_000) as model,
        running_gateway(url, model.url, authority=AUTHORITY.certificate) as gateway,
    ):
        assert gateway.ask("Hello")["status"] == "completed"


def test_the_typescript_client_trusts_the_authority(url: str) -> None:
    if missing := build_client():
        skip_outside_ci(missing)

    def run(authority: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["node", "--input-type=module", "--eval", APP],
            cwd=CLIENT,
            env={**os.environ, "CONTEXTSTORE_URL": url, "CONTEXTSTORE_CA_CERT": authority},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    trusting = run(OTHER.certificate + AUTHORITY.certificate)
    assert (trusting.returncode, trusting.stdout) == (0, "Grüße\n"), trusting.stderr
    assert "unable to verify" in run(OTHER.certificate).stderr
    assert "not its path" in run("/etc/ca.crt").stderr
