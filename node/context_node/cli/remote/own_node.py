"""Address, key and certificate of the node on this machine.

A node's container has the node's settings in its environment. So `kubectl exec demo-0 --
contextstore cluster status` needs neither a URL nor a key.
"""

import os
import ssl
from pathlib import Path

from yarl import URL

from context_node.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.server.exits import CannotStart

DEFAULT_PORT = "4000"


def own_url() -> str:
    """The URL of the node on this machine."""
    scheme = "https" if os.environ.get("CONTEXTSTORE_TLS_CERT_FILE") else "http"
    port = os.environ.get("CONTEXTSTORE_PORT", "")
    # Kubernetes sets `CONTEXTSTORE_PORT=tcp://…` for a Service with the name `contextstore`.
    return f"{scheme}://127.0.0.1:{port if port.isdecimal() else DEFAULT_PORT}"


def own_key(url: str) -> str | None:
    """The API key that belongs to the cluster secret of this machine's node. None if `url` is
    another machine, or without a secret. Raises `CannotStart` if the secret is not readable."""
    file = os.environ.get("CONTEXTSTORE_CLUSTER_SECRET_FILE")
    given = os.environ.get("CONTEXTSTORE_CLUSTER_SECRET", "")
    if not (file or given) or not _is_here(url):
        return None
    try:
        return ClusterSecrets(Path(file) if file else None, given).plain_api_keys()[0]
    except SecretError as error:
        raise CannotStart(f"{error}. Or give an API key with --key.") from error


def trusted(url: str) -> ssl.SSLContext:
    """Trusts the node at `url` if it is this machine's. Otherwise trusts the authorities that
    `CONTEXTSTORE_CA_CERT` has as PEM text, or else those of the system. Raises `CannotStart`."""
    authorities = os.environ.get("CONTEXTSTORE_CA_CERT", "").strip()
    try:
        return own_tls(url) or ssl.create_default_context(cadata=authorities or None)
    except (ssl.SSLError, TypeError) as error:
        raise CannotStart(
            f"CONTEXTSTORE_CA_CERT must be the text of a PEM file, not its path: {error}."
        ) from error


def own_tls(url: str) -> ssl.SSLContext | None:
    """Trusts exactly the certificate of this machine's node, whose name is never 127.0.0.1. None if
    `url` is another machine, or without a certificate."""
    file = os.environ.get("CONTEXTSTORE_TLS_CERT_FILE")
    if not file or not _is_here(url):
        return None
    try:
        context = ssl.create_default_context(cafile=file)
    except OSError as error:
        raise CannotStart(f"The certificate {file} cannot be read: {error}.") from error
    context.check_hostname = False
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    return context


def _is_here(url: str) -> bool:
    try:
        return URL(url).host in ("127.0.0.1", "localhost", "::1")
    except ValueError:
        return False
