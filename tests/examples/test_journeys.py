"""One suite of journeys for every page that we ship, in Chromium and behind nginx."""

import shutil
from pathlib import Path

import pytest

from support.clients.typescript_client import build_client, install, npm
from support.clients.web_apps import EXAMPLE, install_servers
from support.machine.environments import ROOT, WEB_APPS
from support.machine.manual import block_with
from support.machine.missing import skip_outside_ci

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.crash]

NEXTJS = ROOT / "examples/chat-nextjs"
PAGES = Path(__file__).with_name("pages")


def manual_app() -> str:
    """The manual's backend and page, with the login and the model of the Python example."""
    parts = "FastAPI(", "def run_tool(", "def chats("
    backend = [block_with(words, "docs/clients/python.md", "python") for words in parts]
    real_model = "AsyncOpenAI(http_client=DefaultAioHttpClient())"
    return f"""
from fake_model import fake_model
import login
{"".join(backend)}
app.dependency_overrides[current_user] = login.current_user
{block_with("chat.html", "docs/clients/python.md", "python")}
""".replace(real_model, "fake_model()")


@pytest.fixture(scope="module")
def browser() -> None:
    """The packages of the example have the driver for the browser."""
    for program in "chromium", "nginx":
        if not shutil.which(program):
            skip_outside_ci(f"{program} is not installed")
    if missing := build_client() or install(NEXTJS) or install(EXAMPLE):
        skip_outside_ci(missing)


@pytest.fixture(scope="module")
def nextjs(browser: None) -> None:
    """The built example."""
    built = npm("run", "build", folder=NEXTJS, NEXT_TELEMETRY_DISABLED="1")
    assert built.returncode == 0, built.stdout


@pytest.mark.timeout(400)
@pytest.mark.parametrize("site", ["python", "manual", "nextjs", "useLiveChat"])
def test_no_text_is_lost_or_sent_twice(nextjs: None, site: str, tmp_path: Path) -> None:
    travel(PAGES / "journeys.mjs", site, tmp_path)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("site", ["python", "nextjs"])
def test_the_examples_are_fit_to_copy(nextjs: None, site: str, tmp_path: Path) -> None:
    travel(PAGES / "examples.mjs", site, tmp_path)


@pytest.mark.timeout(1000)
@pytest.mark.parametrize("site", ["python", "manual"])
def test_a_press_does_what_its_user_saw_once(browser: None, site: str, tmp_path: Path) -> None:
    travel(PAGES / "presses.mjs", site, tmp_path)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("site", ["python", "manual"])
def test_all_tabs_follow_the_list_of_chats(browser: None, site: str, tmp_path: Path) -> None:
    sidebar = block_with("LiveList", "docs/clients/python.md", "html")
    assert len(sidebar.splitlines()) <= 15
    travel(PAGES / "lists.mjs", site, tmp_path)


@pytest.mark.timeout(400)
def test_an_unsent_photo_survives_a_reload(browser: None, tmp_path: Path) -> None:
    travel(PAGES / "unsent-files.mjs", "", tmp_path)


def travel(journeys: Path, site: str, tmp_path: Path) -> None:
    """To keep the screenshots, name a folder in SCREENSHOTS."""
    install_servers()
    (tmp_path / "manual.py").write_text(manual_app(), "utf-8")
    page = block_with("LivePage", "docs/clients/python.md", "html")
    page += block_with("LiveList", "docs/clients/python.md", "html")
    (tmp_path / "chat.html").write_text(page, "utf-8")
    result = npm(
        *("exec", "--", "node", "--test", "--test-force-exit", str(journeys)),
        folder=NEXTJS,
        SITE=site,
        FOLDER=str(tmp_path),
        CHROMIUM=str(shutil.which("chromium")),
        WEB_PYTHON=str(WEB_APPS.folder / "bin/python"),
        PYTHONPATH=":".join(map(str, [tmp_path, EXAMPLE, ROOT / "clients/python"])),
        OPENAI_API_KEY="",
    )
    assert result.returncode == 0, result.stdout
