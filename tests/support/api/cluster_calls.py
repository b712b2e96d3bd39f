"""HTTP calls to nodes that run as processes."""

import json
import ssl
import urllib.error
import urllib.request
from typing import Any


def call(
    url: str, method: str = "GET", body: Any = None, trust: str = "", key: str = ""
) -> tuple[int, Any]:
    """Send a request and return the status and the decoded body. For HTTPS, `trust` has the trusted
    certificates (PEM). Raises OSError if there is no response."""
    data = None if body is None else json.dumps(body).encode()
    tls = ssl.create_default_context(cadata=trust) if trust else None
    headers = {"Content-Type": "application/json"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    request = urllib.request.Request(url, method=method, headers=headers, data=data)
    try:
        with urllib.request.urlopen(request, timeout=30, context=tls) as response:
            status, content = response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            status, content = error.code, error.read()
    return status, json.loads(content) if content else None


def send(url: str, method: str = "GET", body: Any = None) -> Any:
    """Send a request that must succeed, and return the decoded body."""
    status, response = call(url, method, body)
    assert status < 300, (method, url, status, response)
    return response


def download(url: str) -> bytes:
    """The body of a GET, as it is sent. Raises `HTTPError` for the status of an error."""
    with urllib.request.urlopen(url, timeout=60) as response:
        return bytes(response.read())
