"""The example chat in a headless browser."""

import shutil
from pathlib import Path

import pytest

from support.clients.typescript_client import build_client, install, npm
from support.machine.missing import skip_outside_ci

CHAT = Path(__file__).resolve().parents[2] / "examples/chat-nextjs"


@pytest.mark.slow
@pytest.mark.crash
@pytest.mark.timeout(2400)
@pytest.mark.full
def test_people_can_chat() -> None:
    """Its journeys: each feature with a reload in the middle, a second user, failed sends, and a
    node that dies."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    missing = "Chromium is not installed" if browser is None else build_client() or install(CHAT)
    if missing:
        skip_outside_ci(missing)
    for command in (["run", "build"], ["test"]):
        environment = {"CHROMIUM": str(browser), "NEXT_TELEMETRY_DISABLED": "1"}
        result = npm(*command, folder=CHAT, **environment)
        assert result.returncode == 0, result.stdout
