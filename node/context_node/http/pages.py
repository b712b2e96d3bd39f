"""The pages that a node serves: the console at `/`, the API reference at `/docs` and the runbook.

The files are public. The scripts of the first two, which `console/` builds, send requests with the
key of the user. A page is built at its first request, because the pages take longer to build than
the rest of an app and most nodes never serve them.
"""

import re
from base64 import b64encode
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from importlib.resources import files

CONSOLE = "console/index.html"
REFERENCE = "console/reference.html"
RUNBOOK = "http/runbook.html"


@dataclass(frozen=True, slots=True)
class StaticPage:
    """The body and the headers of a static response."""

    body: bytes
    headers: dict[str, str]


@cache
def console() -> StaticPage:
    """The console."""
    return _html_page(
        file(CONSOLE), "require-trusted-types-for 'script'", "trusted-types dompurify"
    )


@cache
def reference(*, needs_key: bool) -> StaticPage:
    """The API reference. Without `needs_key`, it does not ask for one."""
    html = file(REFERENCE)
    if not needs_key:
        html = html.replace(b"<rapi-doc", b'<rapi-doc allow-authentication="false"', 1)
    return _html_page(html, "style-src-attr 'unsafe-inline'")


@cache
def runbook() -> StaticPage:
    """What to do when something is wrong. Alerts link to it.

    The page is part of the node, so that it can be read when other services are down.
    `tools/runbook_page.py` renders it from the documentation."""
    return _html_page(file(RUNBOOK))


def file(path: str) -> bytes:
    """One of the pages, as it was built."""
    return (files("context_node") / path).read_bytes()


def security_policy(html: bytes, *more: str) -> str:
    """A Content-Security-Policy that allows the script and the style of the page and no others, and
    the directives `more`. The page can only reach its own node."""
    inline = re.findall(rb"<(script|style)[^>]*>(.*?)</\1>", html, re.DOTALL)
    directives = (
        "default-src 'none'",
        *(f"{tag.decode()}-src '{_digest(content)}'" for tag, content in inline),
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        *more,
    )
    return "; ".join(directives)


def _html_page(html: bytes, *directives: str) -> StaticPage:
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "Content-Security-Policy": security_policy(html, *directives),
        "Cache-Control": "no-cache",
    }
    return StaticPage(html, headers)


def _digest(content: bytes) -> str:
    return f"sha256-{b64encode(sha256(content).digest()).decode()}"
