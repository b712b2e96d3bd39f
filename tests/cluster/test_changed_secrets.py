"""The secret of a cluster changes without an interruption: each node gets the new secret in
addition, and then drops the old one."""

import asyncio
import itertools
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from context_node.base.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.cluster.transport.frames import PeerUnavailable, TransportLimits
from context_node.cluster.transport.handshake import ROOT, PeerIdentity
from context_node.cluster.transport.mesh import Transport
from support.machine.loops import Run
from support.machine.waiting import until

HOST = "127.0.0.1"
FAST = TransportLimits(reconnect_min_s=0.01, reconnect_max_s=0.05, keepalive_s=0.05)
OLD, NEW = "the old secret of all nodes", "the new secret of all nodes"


class Machine:
    """A node's secret file and its connections."""

    def __init__(self, stack: AsyncExitStack, folder: Path, number: int) -> None:
        self.number = number
        self.file = folder / f"secret-{number}"
        self.file.write_text(OLD)
        self.secrets = ClusterSecrets(self.file)
        self.changes: list[tuple[int, bool]] = []
        self.transport = Transport(
            PeerIdentity("c" * 32, number, f"{number:032x}", f"node-{number}"),
            self.secrets,
            random_bytes=os.urandom,
            limits=FAST,
            on_message=lambda _peer, _payload: None,
            on_request=self._respond,
            on_peer=lambda node, connected: self.changes.append((node, connected)),
        )
        self.secrets.on_change(self.transport.take_secrets)
        self.port = 0
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        stack.push_async_callback(self.transport.close)

    async def _respond(self, _peer: PeerIdentity, payload: bytes) -> bytes:
        await self.may_respond.wait()
        return b"re: " + payload

    async def ask(self, other: Machine, payload: bytes = b"hello") -> bytes:
        return await self.transport.request(other.number, payload, 30.0)

    def set_secrets(self, *secrets: str) -> None:
        self.file.write_text("\n".join(secrets) + "\n")
        assert self.secrets.reload_if_changed()

    def is_connected_by(self, other: Machine, secret: str) -> bool:
        """Whether all connections between the two use this secret."""
        keys = ClusterSecrets(None, secret).keys(ROOT)
        return all(
            one.transport.is_connected(two.number)
            and all(connection.roots == keys for connection in one.transport._open)
            for one, two in ((self, other), (other, self))
        )


async def pair(stack: AsyncExitStack, folder: Path) -> tuple[Machine, Machine]:
    one, two = (Machine(stack, folder, number) for number in (1, 2))
    for each in (one, two):
        each.port = await each.transport.listen(HOST, 0)
    for each, other in ((one, two), (two, one)):
        each.transport.connect(other.number, HOST, other.port, "")
    await until(lambda: one.is_connected_by(two, OLD), "both are connected")
    return one, two


@pytest.mark.parametrize("order", list(itertools.product((0, 1), repeat=2)), ids=str)
def test_no_connection_is_lost_in_any_order_of_the_changes(
    run: Run, tmp_path: Path, order: tuple[int, int]
) -> None:
    async def check(stack: AsyncExitStack) -> None:
        machines = await pair(stack, tmp_path)
        one, two = machines
        one.may_respond.clear()
        two.may_respond.clear()
        under_way = [asyncio.ensure_future(one.ask(two)), asyncio.ensure_future(two.ask(one))]
        first, second = machines[order[0]], machines[1 - order[0]]
        first.set_secrets(NEW, OLD)
        # The first node tries the new secret, is refused, and keeps its old connection.
        await until(
            lambda: second.transport.counters.handshakes_refused == 1, "the new secret was tried"
        )
        second.set_secrets(NEW, OLD)
        one.may_respond.set()
        two.may_respond.set()
        assert await asyncio.gather(*under_way) == [b"re: hello"] * 2
        await until(lambda: one.is_connected_by(two, NEW), "all connections use the new secret")
        first, second = machines[order[1]], machines[1 - order[1]]
        first.set_secrets(NEW)
        assert await one.ask(two) == await two.ask(one) == b"re: hello"
        second.set_secrets(NEW)
        assert await one.ask(two) == await two.ask(one) == b"re: hello"
        assert (one.changes, two.changes) == ([(2, True)], [(1, True)]), "a connection was lost"

    run(check)


def test_a_node_with_both_secrets_connects_to_one_with_the_old_secret(
    run: Run, tmp_path: Path
) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Machine(stack, tmp_path, 1), Machine(stack, tmp_path, 2)
        one.set_secrets(NEW, OLD)
        for each in (one, two):
            each.port = await each.transport.listen(HOST, 0)
        assert await one.transport.request_address(HOST, two.port, b"a", 30.0) == b"re: a"
        assert await two.transport.request_address(HOST, one.port, b"b", 30.0) == b"re: b"

    run(check)


def test_s5_a_dropped_secret_closes_its_connections(run: Run, tmp_path: Path) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = await pair(stack, tmp_path)
        one.set_secrets(NEW, OLD)
        assert await two.ask(one) == b"re: hello"
        one.set_secrets(NEW)
        await until(
            lambda: not two.transport.is_connected(1) and not one.transport.is_connected(2),
            "all connections are closed",
        )
        with pytest.raises(PeerUnavailable, match="another secret"):
            await two.transport.request_address(HOST, one.port, b"", 30.0)
        two.set_secrets(NEW)
        await until(lambda: one.is_connected_by(two, NEW), "both are connected again")

    run(check)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "is empty"),
        ("\n \n", "is empty"),
        ("fifteen bytes..", "has 15 bytes; it needs at least 16"),
        (f"{NEW}\nold", "3 bytes"),
        ("a" * 16 + "\n" + "b" * 16 + "\n" + "c" * 16, "has 3 secrets"),
    ],
)
def test_an_invalid_file_keeps_the_old_secret_and_its_text_is_not_in_the_error(
    tmp_path: Path, text: str, why: str
) -> None:
    file = tmp_path / "secret"
    file.write_text(f"{OLD}\n")
    secrets = ClusterSecrets(file)
    before = secrets.keys(ROOT)
    file.write_text(text)
    with pytest.raises(SecretError, match=why) as error:
        secrets.reload_if_changed()
    assert secrets.keys(ROOT) == before
    assert not text.strip() or text.splitlines()[0] not in str(error.value)
