"""The example chat in Python, in a headless browser."""

import os
import shutil
from pathlib import Path

import pytest

from support.clients.web_apps import EXAMPLE, serving
from support.machine.environments import WEB_APPS
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.nodes.processes import running_node


def test_the_backend_has_at_most_fifty_lines_of_code() -> None:
    lines = (EXAMPLE / "chat.py").read_text("utf-8").splitlines()
    assert len([line for line in lines if line]) <= 50


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(900)
def test_people_can_chat_on_wide_and_narrow_screens(tmp_path: Path) -> None:
    """To keep its screenshots, name a folder in SCREENSHOTS. The README has wide-stopped.png."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        skip_outside_ci("Chromium is not installed")
    port, journeys = free_port(), Path(__file__).with_name("web") / "journeys.py"
    with running_node(tmp_path / "node") as node:
        environment = {"CONTEXTSTORE_URL": node.url, "OPENAI_API_KEY": ""}
        with serving("uvicorn", "chat:app", port, EXAMPLE, **environment) as app:
            pictures = os.environ.get("SCREENSHOTS", tmp_path)
            WEB_APPS.run(journeys, f"http://127.0.0.1:{port}/", browser, pictures)
    assert "Traceback" not in (log := "".join(app.errors)), log
