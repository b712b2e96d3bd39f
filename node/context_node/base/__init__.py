"""Shared foundations that every other package of the node may import.

- `config`: the settings of a node, and where they come from.
- `security`: API keys, cluster secrets and TLS certificates.
- `telemetry`: logs and traces.
- `backoff`: delays between retries.
"""
