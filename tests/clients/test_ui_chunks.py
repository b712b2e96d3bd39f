"""Both clients store the same answer for the same UI chunks: the one that the AI SDK reads."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from context_node.state.api.marks import MARKS, STORED
from contextstore import Context, Store
from support.clients.typescript_client import build_client
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode
from support.pages.tabs import read_page

pytestmark = pytest.mark.slow

Json = dict[str, Any]
CASES = json.loads(Path(__file__).with_name("ui_chunk_cases.json").read_text())
IDS = {name: f"case-{number}" for number, name in enumerate(CASES)}
QUESTION = {"id": "q", "role": "user", "content": "Well?"}


@pytest.fixture(scope="module")
def read_by_sdk(node: RunningNode) -> Json:
    """The TypeScript client has answered each case in chats of its own."""
    if missing := build_client():
        skip_outside_ci(missing)
    script = Path(__file__).parents[1] / "support/clients/ui_chunks.mjs"
    chunks = json.dumps({IDS[name]: case["chunks"] for name, case in CASES.items()})
    command = "node", script, node.url
    return json.loads(subprocess.check_output(command, input=chunks, text=True, timeout=120))


def shown(chat: Context) -> Json:
    answer = read_page(chat)["messages"][-1]
    metadata = {name: at for name, at in answer["metadata"].items() if name not in (*MARKS, STORED)}
    return {"ending": chat.info().turn.state, "metadata": metadata, "parts": content(answer)}


def content(message: Json) -> list[Json]:
    return [at for at in message["parts"] if at["type"] != "step-start" and at.get("text") != ""]


def ended(part: Json, ending: str) -> Json:
    """An ending closes the texts and calls that were still open."""
    if part.get("state") == "streaming":
        return part | {"state": "done"}
    if part.get("state") == "input-streaming" and ending != "paused":
        closed = {"state": "output-error", "errorText": "It was cancelled."}
        return part | closed | {"toolMetadata": {"outcome": "cancelled"}}
    return part


@pytest.mark.parametrize("client", ["python", "typescript", "slow-typescript"])
@pytest.mark.parametrize("name", CASES)
def test_a_client_stores_what_the_sdk_reads(
    store: Store, read_by_sdk: Json, name: str, client: str
) -> None:
    case, read = CASES[name], read_by_sdk[IDS[name]]
    chat = store.context(f"{client}-{IDS[name]}")

    if client == "python":
        chat.respond(QUESTION, lambda _: iter(case["chunks"])).result()

    parts = [ended(part, case["ending"]) for part in content(read)]
    expected = {"ending": case["ending"], "metadata": read.get("metadata", {}), "parts": parts}
    assert shown(chat) == expected
