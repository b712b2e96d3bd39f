"""The example chat in Python, in a headless browser."""

import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.clients.typescript_client import install
from support.clients.web_apps import EXAMPLE, serving
from support.machine.environments import WEB_APPS
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import running_node


def test_the_backend_has_at_most_fifty_lines_of_code() -> None:
    lines = (EXAMPLE / "chat.py").read_text("utf-8").splitlines()
    assert len([line for line in lines if line]) <= 50


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(900)
def test_people_can_chat_on_wide_and_narrow_screens(tmp_path: Path) -> None:
    """To keep its screenshots, name a folder in SCREENSHOTS."""
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if missing := "Chromium is not installed" if browser is None else install(EXAMPLE):
        skip_outside_ci(missing)
    port, journeys = free_port(), Path(__file__).with_name("web") / "journeys.py"
    pictures, order = os.environ.get("SCREENSHOTS", tmp_path), tmp_path / "restart"
    logs: list[list[str]] = []
    is_over = threading.Event()

    def keep_serving(node_url: str) -> None:
        """Run the app, and restart it whenever the journeys write a signal's name to `order`."""
        environment = {"CONTEXTSTORE_URL": node_url, "OPENAI_API_KEY": ""}
        while not is_over.is_set():
            with serving("uvicorn", "chat:app", port, EXAMPLE, workers=1, **environment) as app:
                logs.append(app.errors)
                order.unlink(missing_ok=True)
                wait_until(lambda: order.exists() or is_over.is_set(), "an order", 900, 0.01)
                app.stop(signal.Signals[order.read_text() if order.exists() else "SIGTERM"])

    with running_node(tmp_path / "node") as node, ThreadPoolExecutor() as threads:
        server = threads.submit(keep_serving, node.url)
        try:
            wait_until(lambda: logs or server.done(), "the app", 600, 0.1)
            WEB_APPS.run(journeys, f"http://127.0.0.1:{port}/", browser, pictures, order)
        finally:
            is_over.set()
        server.result()
    log = "".join(line for each in logs for line in each)
    assert "Traceback" not in log, log
