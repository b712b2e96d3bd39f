"""Tells the other nodes how much API keys have used of their rates (`admission/rates.py`).

A report that is lost is not sent again: its requests then count only on their own node.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context

import msgspec

from context_node.admission.rates import KeyRates, KeyReport
from context_node.cluster.connections import MemberConnections
from context_node.cluster.members import Members
from context_node.cluster.rpc import KEYS
from context_node.transport.handshake import PeerIdentity

DELAY_S = 0.02
"""Time for which requests are collected for one report."""

_reports = msgspec.msgpack.Decoder(dict[str, KeyReport])


def share_rates(
    rates: KeyRates, members: Members, connections: MemberConnections, clock: Callable[[], float]
) -> None:
    """Exchange the reports of `rates` from now on. `clock` is that of its requests."""
    loop = asyncio.get_running_loop()

    def send() -> None:
        body = msgspec.msgpack.encode(rates.take_reports())
        for member in members.others():
            connections.send(member.number, KEYS, body)

    def send_soon() -> None:
        loop.call_later(DELAY_S, send, context=Context())  # It must not keep a request alive.

    def receive(_peer: PeerIdentity, body: bytes) -> None:
        rates.receive(_reports.decode(body), clock())

    rates.on_unsent(send_soon)
    connections.on_message(KEYS, receive)
