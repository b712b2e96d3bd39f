"""S2: overload and timeouts, and errors that reveal no internal details."""

import asyncio
import gc
import importlib
import logging
import pkgutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import msgspec
import pytest
import uvloop
from prometheus_client import CollectorRegistry

import context_node
from context_node.admission.fair_queue import REQUEST_BYTES
from context_node.admission.scheduler import Admission
from context_node.base.config.settings import MIB, AdmissionLimits, HttpLimits
from context_node.base.security.api_keys import KeyRing, keys_from_environment
from context_node.base.telemetry.logs import ConsoleFormatter, JsonFormatter
from context_node.cluster.replication.shards import NotShardLeader
from context_node.http import responses, server
from context_node.state.api.errors import ApiError, Overloaded, Unavailable, VersionConflict
from support.api.controlled_service import ControlledService
from support.api.http_api import Response
from support.machine.waiting import until
from support.nodes.in_process import http_api

KEYS = {name: f"cs_{name}_" + "x" * 43 for name in ("heavy", "other")}
APPEND = {"message": {"role": "user", "content": "hello"}}
SMALL = AdmissionLimits(in_flight_bytes_max=MIB)
SEATS = MIB // 2 // REQUEST_BYTES - 1
"""Number of small requests of one flow that `SMALL` lets run at once."""


def key_ring() -> KeyRing:
    return KeyRing(None, keys_from_environment(KEYS.values()))


def bearer(name: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {KEYS[name]}"}


async def test_s2_a_key_that_overloads_the_node_gets_503_while_others_and_probes_are_served() -> (
    None
):
    """S2: with Retry-After, before anything is written, and before a body is read."""
    service, gate, now_s = ControlledService(), asyncio.Event(), [0.0]
    admission = Admission(SMALL, lambda: now_s[0])

    async def wait() -> None:
        await gate.wait()

    async with http_api(service, admission=admission, keyring=key_ring()) as api:

        async def append(key: str) -> Response:
            path = f"/v1/contexts/{key}/messages?create=true"
            return await api.call("POST", path, APPEND, bearer(key))

        service.before = wait
        running = [asyncio.create_task(append("heavy")) for _ in range(SEATS)]
        await until(lambda: api.server.environment.metrics.in_flight == SEATS, "the appends")
        service.before = None
        without_body = asyncio.create_task(
            api.raw(
                b"POST /v1/contexts/heavy/messages HTTP/1.1\r\nHost: localhost\r\nExpect:"
                b" 100-continue\r\nContent-Length: 9999\r\nAuthorization: Bearer %b\r\n\r\n"
                % KEYS["heavy"].encode()
            )
        )
        waiting = asyncio.create_task(append("heavy"))
        await until(lambda: admission.queue.waiting == 2, "two requests to wait")

        assert (await append("other")).status == 201
        assert (await api.get("/v1/contexts/other", bearer("heavy"))).status == 200
        assert (await api.get("/health/ready")).status == 200
        now_s[0] += 60
        refused = await waiting

        assert (refused.status, refused.error) == (503, "overloaded")
        assert refused.headers["Retry-After"] == "1"
        assert "nothing was written" in refused.json["message"]
        assert (await without_body).startswith(b"HTTP/1.1 503 ")
        assert b"contextstore_http_refused_overload_total 2.0" in (await api.get("/metrics")).body
        gate.set()
        assert {(await one).status for one in running} == {201}
        assert (await append("heavy")).json["seq"] == SEATS + 1
        assert admission.queue.held_bytes == 0


async def test_streams_hold_no_memory_while_they_wait() -> None:
    admission = Admission(SMALL)
    async with http_api(admission=admission) as api:
        await api.append("c1")
        url, headers = f"{api.server.url}/v1/contexts/c1/stream", {"Accept": "text/event-stream"}
        streams = [await api.session.get(url, headers=headers) for _ in range(2 * SEATS)]
        assert {stream.status for stream in streams} == {200}
        assert (await api.append("c1")).status == 201
        queue = admission.queue
        await until(lambda: (queue.held_bytes, queue.waiting) == (0, 0), "the end of the replays")
        for stream in streams:
            stream.close()


@pytest.mark.slow
async def test_a_client_that_does_not_read_is_disconnected_once_others_need_its_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "SLOW_READ_S", 0.01)
    admission = Admission(SMALL, lambda: 0.0)
    async with http_api(admission=admission) as api:
        metrics, path = api.server.environment.metrics, "/v1/contexts/c1/messages"
        message = {"role": "user", "parts": [{"type": "text", "text": "a"}, {"type": "x"}]}
        message["parts"][1]["data"] = "1 " * 400_000
        await api.call("POST", path + "?create=true", {"message": message})
        with socket.socket() as slow:
            slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            slow.connect((api.server.host, api.server.port))
            # More than the kernel takes.
            slow.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path.encode() * 12)
            await until(lambda: admission.queue.held_bytes > MIB // 2, "a response to be stuck")
            assert metrics.slow_readers == 0

            assert (await api.get("/v1/contexts/c1")).status == 200

            assert metrics.slow_readers == 1


async def test_a_failed_request_leaves_no_frames_to_the_garbage_collector() -> None:
    async with http_api() as api:
        await api.append("c1")
        gc.collect()
        gc.disable()
        try:
            assert (await api.append("c1", "of a failed append", if_seq=7)).status == 409
            kept = [one for one in gc.get_objects() if isinstance(one, VersionConflict)]
        finally:
            gc.enable()
    assert not kept


def test_a_turn_of_uvloop_accepts_many_connections() -> None:
    async def count() -> int:
        async with http_api() as api:
            metrics, turns = api.server.environment.metrics, 0
            address = (api.server.host, api.server.port)
            with ExitStack() as sockets:
                for _ in range(100):
                    sockets.enter_context(socket.create_connection(address))
                while metrics.connections < 100:
                    await asyncio.sleep(0)
                    turns += 1
            return turns

    assert uvloop.run(count()) < 20


async def test_timeouts_are_outcome_unknown_for_writes_and_unavailable_for_reads() -> None:
    service = ControlledService()
    never = asyncio.Event()

    async def wait() -> None:
        await never.wait()

    async with http_api(service, limits=HttpLimits(request_timeout_s=0.05)) as api:
        await api.append("c1")
        service.before = wait
        write = await api.append("c1")
        assert (write.status, write.error) == (503, "outcome_unknown")
        assert "Retry-After" in write.headers
        read = await api.get("/v1/contexts/c1")
        assert (read.status, read.error) == (503, "unavailable")
        # The connection serves the next request.
        two = (
            b"GET /v1/contexts/c1 HTTP/1.1\r\nHost: localhost\r\n\r\n"
            b"GET /health/live HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        responses = await api.raw(two, responses=2)
        assert responses.startswith(b"HTTP/1.1 503 ") and b"HTTP/1.1 200 " in responses
        slow_body = (
            b"POST /v1/contexts/c1/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length:"
            b" 5\r\nConnection: close\r\n\r\n{"
        )
        assert (await api.raw(slow_body)).startswith(b"HTTP/1.1 503 ")
        assert api.server.environment.metrics.in_flight == 0


async def test_errors_of_the_service_keep_their_code_and_retry_after() -> None:
    service = ControlledService()
    async with http_api(service) as api:
        for error, status, retry in (
            (Overloaded("The queue is full.", retry_after_s=7), 503, "7"),
            (Overloaded("The queue is full.", retry_after_s=0.2), 503, "1"),
            (Unavailable("The disk is full."), 503, "1"),
            (NotShardLeader("Another node leads that shard.", leader=2), 503, "1"),
        ):

            async def refuse(error: ApiError = error) -> None:
                raise error

            service.before = refuse
            response = await api.append("c1")
            assert (response.status, response.error, response.headers["Retry-After"]) == (
                status,
                error.code,
                retry,
            )


async def test_a_bug_causes_500_without_details_and_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = ControlledService()

    async def fail() -> None:
        raise RuntimeError("secret inside")

    service.before = fail
    async with http_api(service) as api:
        response = await api.append("c1")
    assert (response.status, response.error) == (500, "internal_error")
    assert b"secret" not in response.body and b"Traceback" not in response.body
    record = next(
        record for record in caplog.records if vars(record).get("event") == "request_failed"
    )
    line = msgspec.json.decode(JsonFormatter().format(record))
    assert line["request_id"] == response.headers["X-Request-Id"]
    assert "secret inside" in line["exception"]
    assert "hello" not in str(line), "logs contain no message contents"
    assert "a request failed request_id=" in ConsoleFormatter().format(record)


async def test_a_failed_export_ends_without_the_last_chunk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = ControlledService()
    async with http_api(service) as api:
        await api.append("c1")

        async def failing(*arguments: object):  # type: ignore[no-untyped-def]
            yield b"{}\n"
            raise RuntimeError("disk")

        service.node.service.reads.export = failing  # type: ignore[method-assign, assignment]
        response = await api.raw(
            b"GET /v1/contexts/c1/export HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        assert not response.endswith(b"0\r\n\r\n"), "the client must see that it is incomplete"
    assert "export_failed" in [vars(record).get("event") for record in caplog.records]


async def test_a_stopping_node_finishes_running_requests() -> None:
    service = ControlledService()
    gate = asyncio.Event()

    async def wait() -> None:
        await gate.wait()

    service.before = wait
    async with http_api(service) as api:
        request = asyncio.create_task(api.append("c1"))
        await until(
            lambda: api.server.environment.metrics.in_flight == 1, "the request to be in flight"
        )
        stopping = asyncio.create_task(api.server.stop())
        await until(lambda: api.server.environment.streams.is_closed, "the node to be stopping")
        gate.set()
        assert (await request).status == 201
        await stopping


def kinds_below(kind: type[ApiError]) -> Iterator[type[ApiError]]:
    for below in kind.__subclasses__():
        yield below
        yield from kinds_below(below)


async def test_every_error_has_a_status() -> None:
    """An error without a status would cause a 500. All errors of the package are checked,
    because any of them may reach a client."""
    for module in pkgutil.walk_packages(context_node.__path__, "context_node."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    found = {kind for kind in kinds_below(ApiError) if kind.__module__.startswith("context_node.")}
    assert len(found) > 20 and NotShardLeader in found
    assert {kind.code for kind in found} <= set(responses.ERROR_STATUS)


async def test_an_error_without_a_status_causes_500_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = ControlledService()

    class Odd(ApiError):
        code = "odd"

    async def refuse() -> None:
        raise Odd("secret inside")

    service.before = refuse
    async with http_api(service) as api:
        response = await api.append("c1")
    assert (response.status, response.error) == (500, "internal_error")
    assert b"secret" not in response.body
    [record] = [record for record in caplog.records if record.levelno >= logging.ERROR]
    line = msgspec.json.decode(JsonFormatter().format(record))
    assert (line["request_id"], line["code"]) == (response.headers["X-Request-Id"], "odd")
    assert "secret inside" in line["exception"]


async def test_two_servers_in_one_process_have_separate_metrics() -> None:
    registry = CollectorRegistry()
    async with http_api(registry=registry) as api, http_api() as other:
        await api.get("/health/live")
        assert b'route="/health/live"' not in (await other.get("/metrics")).body
        assert (
            registry.get_sample_value(
                "contextstore_http_requests_total", {"route": "/health/live", "status": "2xx"}
            )
            == 1.0
        )


async def test_the_access_log_is_an_event_with_fields(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with http_api(access_log=True) as api:
        await api.get("/health/live")
    record = next(record for record in caplog.records if vars(record).get("event") == "request")
    line = msgspec.json.decode(JsonFormatter().format(record))
    assert (line["event"], line["path"], line["status"], line["level"]) == (
        "request",
        "/health/live",
        200,
        "info",
    )
    assert line["key"] is None


async def test_the_access_log_names_the_api_key(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    keyring = KeyRing(None, keys_from_environment(["cs_reader_" + "x" * 43 + "=read"]))
    async with http_api(keyring=keyring, access_log=True) as api:
        await api.get("/v1/contexts", headers={"Authorization": "Bearer cs_reader_" + "x" * 43})
    (record,) = (record for record in caplog.records if vars(record).get("event") == "request")
    assert msgspec.json.decode(JsonFormatter().format(record))["key"] == "reader"
