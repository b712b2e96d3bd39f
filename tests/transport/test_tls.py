"""Nodes with certificates: only those of the cluster's authority connect, and files can be replaced
while the nodes run."""

import asyncio
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.base.security.tls import Credentials, TlsError, TlsFiles
from context_node.cluster.transport.frames import PeerUnavailable, TransportLimits
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.cluster.transport.mesh import Transport
from context_operator.credentials.certificates import issue, join, make_authority
from context_operator.resources.tls import Pair
from support.machine.loops import Run
from support.machine.waiting import until

HOST = "127.0.0.1"
NOW = datetime.now(UTC)
AUTHORITY, OTHER = make_authority("one", NOW), make_authority("two", NOW)
FAST = TransportLimits(reconnect_min_s=0.01, reconnect_max_s=0.05, handshake_timeout_s=5.0)


class Machine:
    """The certificate files of a node."""

    def __init__(
        self, folder: Path, signed_by: Pair = AUTHORITY, trusts: str = AUTHORITY.certificate
    ) -> None:
        folder.mkdir()
        self.files = TlsFiles(folder / "tls.crt", folder / "tls.key", folder / "ca.crt")
        self.change(issue(signed_by, [HOST], NOW), trusts)
        self.credentials = Credentials(self.files)

    def change(self, pair: Pair, trusts: str) -> None:
        assert self.files.authority is not None
        for path, text in (
            (self.files.certificate, pair.certificate),
            (self.files.key, pair.key),
            (self.files.authority, trusts),
        ):
            path.with_suffix(".new").write_text(text)
            path.with_suffix(".new").replace(path)


@pytest.fixture
def three(tmp_path: Path) -> Iterator[list[Machine]]:
    yield [Machine(tmp_path / str(number)) for number in range(3)]


def transport(stack: AsyncExitStack, number: int, credentials: Credentials | None) -> Transport:
    async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
        return b"re: " + payload

    made = Transport(
        PeerIdentity("c" * 32, number, f"{number:032x}", f"node-{number}"),
        ClusterSecrets(None, "s" * 32),
        random_bytes=os.urandom,
        limits=FAST,
        on_message=lambda _peer, _payload: None,
        on_request=respond,
        on_peer=lambda _node, _connected: None,
        tls=credentials,
    )
    stack.push_async_callback(made.close)
    return made


def test_nodes_of_one_authority_connect(run: Run, three: list[Machine]) -> None:

    async def check(stack: AsyncExitStack) -> None:
        one, two = (transport(stack, number, three[number].credentials) for number in (1, 2))
        port = await two.listen(HOST, 0)
        one.connect(2, HOST, port, "")
        await until(lambda: one.is_connected(2), "they are connected")
        large = bytes(3 << 20)
        assert await one.request(2, large, 30.0) == b"re: " + large

    run(check)


@pytest.mark.parametrize("kind", ["no TLS", "another authority"])
def test_the_secret_without_a_certificate_is_not_enough(
    run: Run, three: list[Machine], tmp_path: Path, kind: str
) -> None:

    async def check(stack: AsyncExitStack) -> None:
        two = transport(stack, 2, three[2].credentials)
        port = await two.listen(HOST, 0)
        # It trusts the other node and knows the secret, but it is not trusted.
        unauthenticated = (
            None if kind == "no TLS" else Machine(tmp_path / "unauthenticated", OTHER).credentials
        )
        one = transport(stack, 1, unauthenticated)
        with pytest.raises(PeerUnavailable):
            await one.request_address(HOST, port, b"hello", 5.0)

    run(check)


def test_a_certificate_of_another_host_is_refused(run: Run, three: list[Machine]) -> None:

    async def check(stack: AsyncExitStack) -> None:
        one, two = (transport(stack, number, three[number].credentials) for number in (1, 2))
        three[2].change(issue(AUTHORITY, ["elsewhere.example"], NOW), AUTHORITY.certificate)
        assert three[2].credentials.reload_if_changed()
        with pytest.raises(PeerUnavailable, match=r"(?i)certificate"):
            await one.request_address(HOST, await two.listen(HOST, 0), b"hello", 5.0)

    run(check)


@pytest.mark.slow
@pytest.mark.full
def test_the_authority_can_be_replaced_while_nodes_run(run: Run, three: list[Machine]) -> None:
    """In the operator's order: trust both authorities, use the new certificates, trust only the new
    authority. The nodes read their files one after the other."""
    old, new, both = (
        AUTHORITY.certificate,
        OTHER.certificate,
        join(AUTHORITY.certificate, OTHER.certificate),
    )
    stages = [(AUTHORITY, both), (OTHER, both), (OTHER, new)]

    async def check(stack: AsyncExitStack) -> None:
        nodes = [
            transport(stack, number + 1, machine.credentials)
            for number, machine in enumerate(three)
        ]
        ports = [await node.listen(HOST, 0) for node in nodes]

        async def check_all_connections() -> None:
            for asking in nodes:
                for port in ports:
                    assert await asking.request_address(HOST, port, b"x", 10.0) == b"re: x"

        await check_all_connections()
        for signed_by, trusts in stages:
            for machine in three:
                machine.change(issue(signed_by, [HOST], NOW), trusts)
                assert machine.credentials.reload_if_changed()
                await check_all_connections()
        # The listeners were never restarted. They now refuse a certificate of the old authority.
        left_behind = Machine(three[0].files.certificate.parent / "old", AUTHORITY, both)
        late = transport(stack, 9, left_behind.credentials)
        with pytest.raises(PeerUnavailable):
            await late.request_address(HOST, ports[0], b"x", 5.0)
        assert old not in trusts

    run(check)


def test_invalid_files_do_not_replace_the_credentials(run: Run, three: list[Machine]) -> None:

    async def check(stack: AsyncExitStack) -> None:
        one, two = (transport(stack, number, three[number].credentials) for number in (1, 2))
        port = await two.listen(HOST, 0)
        good = Pair(three[2].files.certificate.read_text(), three[2].files.key.read_text())
        for bad in (
            Pair("nonsense", good.key),
            Pair(good.certificate, OTHER.key),
            Pair(good.certificate, ""),
        ):
            three[2].change(bad, AUTHORITY.certificate)
            with pytest.raises(TlsError, match=r"tls\.crt"):
                three[2].credentials.reload_if_changed()
            assert await one.request_address(HOST, port, b"x", 10.0) == b"re: x"
        three[2].change(good, "no certificate")
        with pytest.raises(TlsError, match=r"ca\.crt"):
            three[2].credentials.reload_if_changed()
        three[2].change(good, AUTHORITY.certificate)
        assert three[2].credentials.reload_if_changed()
        assert not three[2].credentials.reload_if_changed()

    run(check)


def test_a_missing_file_is_named_in_the_error(tmp_path: Path) -> None:
    machine = Machine(tmp_path / "one")
    machine.files.key.unlink()
    with pytest.raises(TlsError, match=r"tls\.key cannot be read: No such file"):
        Credentials(machine.files)


def test_a_port_without_an_authority_asks_for_no_certificate(tmp_path: Path) -> None:
    files = Machine(tmp_path / "one").files
    credentials = Credentials(TlsFiles(files.certificate, files.key))
    assert credentials.to_peers is None
    assert credentials.listening.verify_mode is ssl.CERT_NONE


def test_an_abandoned_dial_leaves_no_socket(run: Run, three: list[Machine]) -> None:
    """The dial is given up during a TLS handshake that never ends."""

    async def check(stack: AsyncExitStack) -> None:
        # The kernel accepts the connection, but no process reads from it.
        silent = stack.enter_context(socket.create_server((HOST, 0)))
        one = transport(stack, 1, three[1].credentials)
        port = int(silent.getsockname()[1])
        for _ in range(20):
            with pytest.raises(PeerUnavailable):
                await one.request_address(HOST, port, b"x", 0.02)
        one.connect(2, HOST, port, "")
        await asyncio.sleep(0)
        await one.close()

    run(check)
