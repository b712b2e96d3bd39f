"""The commands `dev` and `serve`, which run a node."""

import gc
import os
import signal
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from threading import Thread

import click

from context_node.base.config.settings import Settings
from context_node.base.config.sources import SettingsError, load_settings, setting_options
from context_node.server.exits import CannotStart

DEV_DEFAULTS = {"log_format": "console", "drain_s": 0.0}
DEV_LISTED = (
    *("host", "port", "data_dir", "api_keys_file", "default_model", "default_token_budget"),
    *("compactor_keys_dir", "embeddings_model", "log_level"),
)
"""The settings that `contextstore dev --help` lists. The command accepts all other settings too."""


@click.command("dev")
@click.option("--upstream", metavar="URL", help="Also run a gateway for this model server.")
@setting_options(defaults=DEV_DEFAULTS, listed=DEV_LISTED)
def dev(flags: dict[str, object], config: Path | None, upstream: str | None) -> None:
    """Run one node on this machine, for development.

    It needs no other service and, on a loopback address, no API key. The data is in one directory.
    It stores data as safely as `serve`; only the log format and the shutdown are different. Ctrl-C
    stops it. With --upstream, give the gateway's options as environment variables, such as
    CONTEXTSTORE_GATEWAY_PORT.

    Examples:

    \b
        contextstore dev
        contextstore dev --upstream http://127.0.0.1:8080
        contextstore dev --port 4100 --data-dir ~/try
        contextstore dev --default-token-budget 4000
        CONTEXTSTORE_PORT=4100 contextstore dev

    It also takes all other settings of `serve`: see docs/reference/settings.md.
    """
    run_node(flags, config, DEV_DEFAULTS, is_dev=True, upstream=upstream)


@click.command("serve")
@setting_options()
def serve(flags: dict[str, object], config: Path | None) -> None:
    """Run one node as a service, with JSON logs, API keys and a graceful shutdown.

    On SIGTERM or SIGINT, /health/ready fails immediately. The node serves for another --drain-s
    seconds, then stops accepting requests, stores everything and exits with code 0. A second signal
    ends it immediately; acknowledged data is safe. SIGHUP reloads API keys, cluster secrets and
    certificates.

    Examples:

    \b
        contextstore keys create --name my-app --api-keys-file keys.jsonl
        contextstore serve --host 0.0.0.0 --api-keys-file keys.jsonl --data-dir /var/lib/store
        contextstore serve --config /etc/contextstore.toml

    More settings are available as flags: see docs/reference/settings.md.
    """
    run_node(flags, config, {}, is_dev=False)


def run_node(
    flags: dict[str, object],
    config: Path | None,
    defaults: dict[str, object],
    *,
    is_dev: bool,
    upstream: str | None = None,
) -> None:
    """Run a node until it is stopped, then exit the process. Raises `CannotStart` for invalid
    settings.

    `is_dev` prints the banner of `contextstore dev`. If `upstream` is given, a gateway to that
    model server is started too.
    """
    try:
        loaded = load_settings(flags=flags, config=config, defaults=defaults)
    except SettingsError as error:
        raise CannotStart("\n".join(error.problems)) from error
    if upstream is not None:
        _start_gateway(upstream, loaded.settings)
    # Modules live as long as the process, so the garbage collector would scan them for nothing.
    gc.disable()
    from context_node.server.process import run_process

    gc.freeze()
    gc.enable()
    sys.exit(run_process(loaded.settings, warnings=loaded.warnings, is_dev=is_dev))


def _start_gateway(upstream: str, settings: Settings) -> None:
    """Start a gateway in a child process. When either the node or the gateway exits, so does the
    other."""
    if not settings.port or settings.tls_cert_file:
        raise CannotStart("--upstream needs a fixed port without TLS. Run `contextstore gateway`.")
    # A node may listen on a wildcard address, but the gateway needs a real one to connect to.
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(settings.host, settings.host)
    url = f"http://{f'[{host}]' if ':' in host else host}:{settings.port}"
    command = ["gateway", "--upstream", upstream, "--url", url, "--exit-with-stdin"]
    command += ["--log-format", settings.log_format]
    if "CONTEXTSTORE_GATEWAY_SECRET_FILE" not in os.environ:
        command += ["--secret-file", os.path.join(settings.data_dir, "gateway.secret")]
    if settings.cors_origins and "CONTEXTSTORE_GATEWAY_CORS_ORIGINS" not in os.environ:
        command += ["--cors-origins", ",".join(settings.cors_origins)]
    # The pipe closes however this process ends, which stops the gateway. A separate process group
    # keeps Ctrl-C from reaching the gateway directly.
    child = Popen([sys.executable, "-m", "context_node", *command], stdin=PIPE, process_group=0)

    def stop_with_it() -> None:
        child.wait()
        signal.raise_signal(signal.SIGTERM)

    Thread(target=stop_with_it, name="gateway", daemon=True).start()
