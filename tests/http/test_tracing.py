"""OpenTelemetry traces of a real node, as a collector receives them from the SDK's exporter."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import httpx
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from context_node.base.telemetry.tracing import TracingError, create_tracer
from support.nodes.processes import run_command, running_node

KEY = "cs_writer_" + "w" * 43
TRACE_ID, PARENT_ID = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"


@contextmanager
def collector() -> Iterator[tuple[str, list[bytes]]]:
    """An OTLP endpoint: its URL, and the bodies that it receives."""
    bodies: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", bodies
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.slow
def test_spans_continue_the_trace_of_the_client_and_have_no_secrets(tmp_path: Path) -> None:
    with (
        collector() as (endpoint, bodies),
        running_node(
            tmp_path,
            fresh=True,
            CONTEXTSTORE_API_KEYS=f"{KEY}=read+write",
            OTEL_EXPORTER_OTLP_ENDPOINT=endpoint,
            OTEL_SERVICE_NAME="chats",
        ) as node,
        httpx.Client(base_url=node.url, trust_env=False) as client,
    ):
        key = {"Authorization": f"Bearer {KEY}"}
        appended = client.post(
            "/v1/contexts/chat-1/messages?create=true",
            json={"message": {"role": "user", "content": "private words"}},
            headers={**key, "traceparent": f"00-{TRACE_ID}-{PARENT_ID}-01"},
        )
        client.get(
            "/v1/contexts/chat-1", headers={**key, "traceparent": f"00-{TRACE_ID}-{PARENT_ID}-00"}
        )
        ticket = client.post("/v1/contexts/chat-1/stream-ticket", headers=key).json()["ticket"]
        client.get(f"/v1/contexts/chat-1/stream?ticket={ticket}")
        client.get("/v1/contexts/%FF")
        client.get("/health/live")
        assert node.stop() == 0
    batches = [
        batch
        for body in bodies
        for batch in ExportTraceServiceRequest.FromString(body).resource_spans
    ]
    resource = {one.key: one.value.string_value for one in batches[0].resource.attributes}
    assert resource["service.name"] == "chats"
    spans = [span for batch in batches for scope in batch.scope_spans for span in scope.spans]
    assert [span.name for span in spans] == [
        "POST /v1/contexts/{id}/messages",
        "POST /v1/contexts/{id}/stream-ticket",
        "GET /v1/contexts/{id}/stream",
        "GET /v1/contexts/{id}",
    ], "no span for the request that is not sampled, and none for the probe"
    assert (spans[0].trace_id.hex(), spans[0].parent_span_id.hex()) == (TRACE_ID, PARENT_ID)
    assert {
        one.key: one.value.string_value or one.value.int_value for one in spans[0].attributes
    } == {
        "http.request.method": "POST",
        "http.route": "/v1/contexts/{id}/messages",
        "http.response.status_code": 201,
        "url.scheme": "http",
        "gen_ai.conversation.id": "chat-1",
        "contextstore.request_id": appended.headers["X-Request-Id"],
    }
    for secret in ("private words", KEY, ticket):
        assert secret.encode() not in b"".join(bodies)


def test_a_node_does_not_start_with_a_protocol_that_it_lacks(tmp_path: Path) -> None:
    done = run_command(
        *("dev", "--port", "0", "--data-dir", str(tmp_path)),
        OTEL_EXPORTER_OTLP_ENDPOINT="http://127.0.0.1:4317",
        OTEL_EXPORTER_OTLP_PROTOCOL="grpc",
    )
    assert done.returncode == 2
    assert b"http/protobuf" in done.stderr and b"Traceback" not in done.stderr


def test_the_extra_is_needed_only_if_traces_are_configured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    assert create_tracer("n1", "1.0.0") is None
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://127.0.0.1:4318/v1/traces")
    with pytest.raises(TracingError, match="Install opentelemetry-sdk"):
        create_tracer("n1", "1.0.0")
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    assert create_tracer("n1", "1.0.0") is None
