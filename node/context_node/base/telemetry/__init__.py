"""What a process reports about itself: `logs`, and optional OpenTelemetry `tracing`.

configure_logging("json", "info")
tracer = create_tracer("node-0", "0.1.0")  # None unless OTEL_* variables ask for traces
"""
