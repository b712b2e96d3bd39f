"""Optional OpenTelemetry traces, configured by the standard `OTEL_*` variables.

OpenTelemetry is an optional dependency (the pip extra `tracing`), so it is imported only if these
variables turn tracing on.

Source: https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/
"""

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

PROTOCOL = "http/protobuf"
TURN_OFF = "To run without traces, set OTEL_SDK_DISABLED=true."


class TracingError(Exception):
    """Traces are configured, but cannot be sent. The message says what to do."""


def create_tracer(node_name: str, version: str) -> Tracer | None:
    """Create an OpenTelemetry tracer, or return None if the `OTEL_*` environment variables do not
    enable tracing.

    Spans are exported over OTLP by a background thread, and flushed when the process exits. Raises
    `TracingError` if the variables are invalid or OpenTelemetry is not installed.
    """
    if not _is_configured():
        return None
    protocol = _otlp_variable("PROTOCOL") or PROTOCOL
    if protocol != PROTOCOL:
        raise TracingError(
            f"Traces cannot be sent by {protocol}. Set OTEL_EXPORTER_OTLP_TRACES_PROTOCOL to"
            f" {PROTOCOL}, and use the collector's port for HTTP (4318). {TURN_OFF}"
        )
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError as error:
        raise TracingError(
            "OTEL_* variables ask for traces, but OpenTelemetry is not installed. Install"
            f" opentelemetry-sdk and opentelemetry-exporter-otlp-proto-http. {TURN_OFF}"
        ) from error
    defaults = {
        "service.name": "contextstore",
        "service.version": version,
        "service.instance.id": node_name,
    }
    try:
        resource = Resource.create(defaults).merge(OTELResourceDetector().detect())
        provider = TracerProvider(resource=resource)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    except ValueError as error:
        raise TracingError(f"An OTEL_* variable is not valid: {error}") from error
    return provider.get_tracer("contextstore", version)


def _is_configured() -> bool:
    exporters = os.environ.get("OTEL_TRACES_EXPORTER", "").lower()
    if os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true" or exporters == "none":
        return False
    if exporters not in ("", "otlp"):
        raise TracingError(f"OTEL_TRACES_EXPORTER must be otlp or none, not {exporters}.")
    return bool(exporters or _otlp_variable("ENDPOINT"))


def _otlp_variable(name: str) -> str | None:
    """Read `OTEL_EXPORTER_OTLP_TRACES_{name}`, falling back to `OTEL_EXPORTER_OTLP_{name}`."""
    for_traces = os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}")
    return for_traces or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}")
