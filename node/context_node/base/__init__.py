"""What every other package may use.

- `config`: the settings of a node, and where they come from.
- `security`: API keys, cluster secrets and TLS certificates.
- `telemetry`: logs and traces.
- `backoff`: delays between retries.
"""
