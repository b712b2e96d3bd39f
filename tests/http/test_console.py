"""The pages at `/` and `/docs`: who may read them, and what they may do."""

import gzip
import shutil
from pathlib import Path

import pytest

from context_node.http.handlers import health
from support.clients.typescript_client import build_client, install, npm
from support.machine.missing import skip_outside_ci
from support.nodes.in_process import http_api

CONSOLE = Path(__file__).resolve().parents[2] / "console"
COMPRESSED_BYTES_MAX = 200_000


async def test_the_console_runs_only_its_own_script() -> None:
    async with http_api() as api:
        response = await api.get("/")
    assert response.status == 200
    assert response.headers["Content-Type"] == "text/html; charset=utf-8"
    policy = response.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "script-src 'sha256-" in policy
    assert "unsafe" not in policy and "http" not in policy
    assert response.body == health.file(health.CONSOLE)
    assert len(gzip.compress(response.body)) < COMPRESSED_BYTES_MAX


def test_the_policy_follows_the_script() -> None:
    html = b"<style>a{}</style><script type=module>run()</script>"
    before = health.security_policy(html)
    after = health.security_policy(html.replace(b"run", b"walk"))
    assert before != after


@pytest.mark.slow  # it installs packages from npm
@pytest.mark.full
def test_the_pages_are_built_from_their_source(tmp_path: Path) -> None:
    if shutil.which("npm") is None:
        skip_outside_ci("Node.js 26 or later, with npm, is not installed")
    if missing := install(CONSOLE):
        skip_outside_ci(missing)
    for command in (["run", "check"], ["run", "build", "--", str(tmp_path)]):
        result = npm(*command, folder=CONSOLE)
        assert result.returncode == 0, result.stdout
    for page in (health.CONSOLE, health.REFERENCE):
        built = (tmp_path / Path(page).name).read_bytes()
        assert built == health.file(page), "run `make generate`"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(1200)
def test_people_can_use_the_console() -> None:
    """Its journeys in a browser, hostile content, and what axe-core finds."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None or shutil.which("npm") is None:
        skip_outside_ci("Chromium or npm is not installed")
    if missing := install(CONSOLE) or build_client():
        skip_outside_ci(missing)
    result = npm("test", folder=CONSOLE, CHROMIUM=browser)
    assert result.returncode == 0, result.stdout
