"""The command `contextstore gateway`."""

import gc
import json
import logging
import os
import re
import signal
import ssl
import sys
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from context_gateway.base.settings import Settings
from context_gateway.server import tls
from context_gateway.server.secret import read_secret

logger = logging.getLogger(__name__)

LAST_WRITES_S = 3.0
"""The extra seconds at shutdown for telling callers that their responses were aborted."""
SWITCH_INTERVAL_S = 0.0005
"""The value for `sys.setswitchinterval`: how many seconds a worker thread may hold the GIL while
the event loop waits. It is short, so that work on a large request barely delays small ones."""
# This exceeds what the largest request allocates. The `admission` module triggers collections by
# freed bytes instead.
COLLECTED_AFTER = 500_000
"""The value for `gc.set_threshold`: the number of new objects that triggers a garbage collection.
It is high because a collection stalls all requests."""
READ_BUFFER_BYTES = 32 << 10
"""The size in bytes of aiohttp's read buffer for each connection. It is small because every waiting
request buffers about twice this much of its body."""
IDLE_S = 620.0
"""How many seconds an idle connection stays open. This is longer than clients and load balancers
keep theirs, so that they close the connection first."""
PEM = click.Path(exists=True, dir_okay=False, path_type=Path)


def _base_url(context: click.Context, option: click.Parameter, url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.username or parts.query:
        raise click.BadParameter(
            "give a URL with http:// or https:// and without a key, such as"
            " http://127.0.0.1:8080/v1"
        )
    base = url.rstrip("/").removesuffix("/chat/completions")
    return base if urlsplit(base).path else f"{base}/v1"


def _policy(
    context: click.Context, option: click.Parameter, text: str | None
) -> dict[str, str] | None:
    from contextstore.policies import policy_named  # Imported late to keep `--help` fast.

    if not text:
        return None
    if not text.lstrip().startswith("{"):
        return policy_named(text)
    with suppress(ValueError):
        match json.loads(text):
            case {"ref": str(name), **others} if name and not others:
                return {"ref": name}
    raise click.BadParameter(
        'give a name, or {"ref": "NAME"}. For a strategy with a config, store a policy first.'
    )


@click.command(
    context_settings={"auto_envvar_prefix": "CONTEXTSTORE_GATEWAY", "show_default": True}
)
@click.option(
    "--upstream",
    required=True,
    metavar="URL",
    callback=_base_url,
    help="The base URL of a server of Chat Completions, such as http://127.0.0.1:8080/v1.",
)
@click.option(
    "--upstream-key-file",
    type=click.Path(path_type=Path),
    help="A file with the key for the model's server. It is read again every ten seconds.",
)
@click.option(
    "--url",
    envvar="CONTEXTSTORE_URL",
    help="Nodes of the store, separated by commas. Without a store, nothing is recorded.",
)
@click.option(
    "--secret-file",
    type=click.Path(dir_okay=False, path_type=Path),
    show_default="~/.config/contextstore/gateway.secret",
    help="The secret for the ids of stored chats. It is created if it is missing. All gateways of a"
    " store need the same.",
)
@click.option("--host", default="127.0.0.1", help="The address to listen on; empty for all.")
@click.option("--port", default=4080, type=click.IntRange(0, 65535), help="The port to listen on.")
@click.option("--tls-cert-file", type=PEM, help="Serve HTTPS with this certificate.")
@click.option("--tls-key-file", type=PEM, help="Its private key.")
@click.option(
    "--ca-file",
    type=PEM,
    help="The authorities of the store's certificates. Changed TLS files need no restart.",
)
@click.option(
    "--context-tokens",
    type=click.IntRange(min=64),
    help="The tokens that the model takes, with its answer. Needed for a server that"
    " names no limit and cuts a longer input in silence.",
)
@click.option("--model-family", help="The real name of the model, if requests use an alias.")
@click.option(
    "--policy",
    callback=_policy,
    help="A strategy (auto, agent, last_n, semantic, manual), or else the name of a stored policy."
    ' {"ref": "NAME"} is always a stored policy. The default is the store\'s, or auto.',
)
@click.option(
    "--truncation",
    type=click.Choice(["auto", "disabled"]),
    default="auto",
    help="For requests that name none: fit the input, or leave that to the app.",
)
@click.option(
    "--upstream-timeout-s",
    default=300.0,
    type=click.FloatRange(min=0, min_open=True),
    help="How long the model's server may be silent.",
)
@click.option(
    "--drain-s",
    default=120.0,
    type=click.FloatRange(min=0),
    help="How long answers may go on after SIGTERM. Then they end with an error.",
)
@click.option(
    "--allow-open", is_flag=True, help="Serve other machines even without a store with API keys."
)
@click.option(
    "--cors-origins",
    default="",
    metavar="LIST",
    callback=lambda context, option, text: frozenset(text.replace(",", " ").split()),
    help="Origins whose web pages may call the gateway, separated by commas. * allows any, but only"
    " with API keys.",
)
@click.option("--record-all", is_flag=True, help="Also record responses with store: false.")
@click.option(
    "--memory-mib",
    type=click.IntRange(min=256),
    default=512,
    show_default="a container's limit, or a quarter of the machine's memory and at least 512",
    help="The memory that the gateway may use, which limits the size and number of requests.",
)
@click.option(
    "--log-format",
    type=click.Choice(["json", "console"]),
    default=lambda: "console" if sys.stderr.isatty() else "json",
    show_default="console on a terminal, otherwise json",
    help="The format of the log.",
)
@click.option("--exit-with-stdin", is_flag=True, hidden=True)
@click.pass_obj
def gateway(
    configure_logging: Callable[[str, str], None],
    /,
    log_format: str,
    exit_with_stdin: bool,
    memory_mib: int,
    secret_file: Path | None,
    tls_cert_file: Path | None,
    tls_key_file: Path | None,
    ca_file: Path | None,
    **options: Any,
) -> None:
    """Serve OpenAI's API in front of a model's server, so that chats always fit.

    It fits Chat Completions and Responses, and passes other routes for inference through. With
    --url, chats are also stored, and callers use their key of Context Store. The key for the
    model's server is read from UPSTREAM_API_KEY. Each option can be a variable, such as
    CONTEXTSTORE_GATEWAY_PORT.

    Examples:

    \b
        contextstore gateway --upstream http://127.0.0.1:8080
        contextstore gateway --upstream http://127.0.0.1:8080 --url http://127.0.0.1:4000
    """
    # These imports are slow, and `contextstore --help` loads this module.
    import uvloop
    from aiohttp import web

    from context_gateway.routes.app import make_app
    from context_windows import FitWarning
    from contextstore.policies import SIMPLE_STRATEGIES

    upstream_api_key = os.environ.get("UPSTREAM_API_KEY", "").strip()
    if "ref" in (options["policy"] or {}) and not options["url"]:
        raise click.UsageError(
            f"Without --url, --policy is one of {', '.join(SIMPLE_STRATEGIES)}. A strategy with a"
            " config needs a stored policy."
        )
    if options["record_all"] and not options["url"]:
        raise click.UsageError("--record-all needs a store: add --url.")
    if "*" in options["cors_origins"] and not options["url"]:
        raise click.UsageError("--cors-origins '*' needs a store with API keys. Name the origins.")
    options["memory_bytes"] = memory_mib << 20
    if exit_with_stdin:
        options["drain_s"] = 0
    own_tls, store_tls = _own_tls(tls_cert_file, tls_key_file), _store_tls(ca_file)
    configure_logging(log_format, "info")
    warnings.simplefilter("ignore", FitWarning)  # They are advice for the library's own users.
    options["secret"] = _secret(secret_file) if options["url"] else b""
    settings = Settings(upstream_api_key=upstream_api_key, store_tls=store_tls, **options)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.freeze()  # Loaded modules are never freed, so collections need not scan them.
    gc.set_threshold(COLLECTED_AFTER)
    if exit_with_stdin:
        threading.Thread(target=_stop_at_end_of_stdin, daemon=True).start()
    address = f"{'https' if own_tls else 'http'}://{settings.host}:{settings.port}/v1"

    def announce(text: str) -> None:
        # With port 0, only aiohttp knows the real port.
        bound = re.search(r"https?://\S+:\d+", text)
        line = f"Gateway: {f'{bound[0]}/v1' if bound else address}"
        if log_format == "json":
            logger.info(line, extra={"event": "gateway_started"})
        else:
            click.echo(line, err=True)

    try:
        web.run_app(
            make_app(settings),
            host=settings.host or None,
            port=settings.port,
            print=announce,
            access_log=None,
            auto_decompress=False,  # `protocol.compression` does it.
            read_bufsize=READ_BUFFER_BYTES,
            handler_cancellation=True,
            keepalive_timeout=IDLE_S,
            shutdown_timeout=settings.drain_s + LAST_WRITES_S,
            ssl_context=own_tls,
            loop=uvloop.new_event_loop(),
        )
    except OSError as error:
        raise click.UsageError(
            f"Cannot listen on {address}: {error.strerror}. Choose another port."
        ) from error


def _secret(file: Path | None) -> bytes:
    file = file or Path(click.get_app_dir("contextstore"), "gateway.secret")
    try:
        return read_secret(file)
    except (OSError, ValueError) as error:
        raise click.UsageError(
            f"Cannot use the secret in {file}: {error}. Write one with `openssl rand -hex 32`, and"
            " name its file with --secret-file."
        ) from None


def _own_tls(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    if certificate is None and key is None:
        return None
    if certificate is None or key is None:
        raise click.UsageError("Give both --tls-cert-file and --tls-key-file.")
    try:
        return tls.serving(certificate, key)
    except OSError:
        text = f"{certificate} and {key} must be a PEM certificate and its key, without a password."
        raise click.UsageError(text) from None


def _store_tls(authorities: Path | None) -> ssl.SSLContext:
    try:
        return tls.trusting(authorities)
    except OSError:
        variable = "CONTEXTSTORE_CA_CERT must be the text of a PEM file, not its path."
        text = f"{authorities} has no PEM certificate." if authorities else variable
        raise click.UsageError(text) from None


def _stop_at_end_of_stdin() -> None:
    """Shut the gateway down when stdin closes, which means that the parent process has exited."""
    while os.read(sys.stdin.fileno(), 1024):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
