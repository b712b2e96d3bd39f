"""Structured logging and optional OpenTelemetry tracing.

For example:

    configure_logging("json", "info")
    tracer = create_tracer("node-0", "0.1.0")  # None unless OTEL_* variables enable tracing
"""
