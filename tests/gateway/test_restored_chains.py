"""The gateway keeps nothing itself, so a backup of the store has all of its chats."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.gateway.gateways import running_gateway
from support.gateway.model_server import Model, running_model
from support.media import png
from support.nodes.processes import run_command, running_node


@pytest.fixture
def model() -> Iterator[Model]:
    """It counts the base64 of a picture as text."""
    with running_model(1_000_000) as model:
        yield model


@pytest.mark.slow
def test_b3_a_chain_goes_on_after_a_restore_with_its_file_and_without_what_was_deleted(
    model: Model, tmp_path: Path
):
    url, backup = f"data:image/png;base64,{png(64, 64, 200_000)}", str(tmp_path / "backup")
    question = [{"type": "input_text", "text": "One"}]
    question.append({"type": "input_image", "image_url": url, "detail": "low"})
    with running_node(tmp_path / "old") as node, running_gateway(node.url, model.url) as gateway:
        first = gateway.ask([{"role": "user", "content": question}])
        kept, deleted = gateway.ask("Two", first), gateway.ask("Secret", first)
        gateway.http.delete(f"/responses/{deleted['id']}").raise_for_status()
        run_command("backup", "create", backup, "--url", node.url).check_returncode()

    with running_node(tmp_path / "new", "--shards", "3") as node:
        run_command("backup", "restore", backup, "--url", node.url).check_returncode()
        with running_gateway(node.url, model.url) as gateway:
            assert gateway.http.get(f"/responses/{kept['id']}").json() == kept
            assert gateway.http.get(f"/responses/{deleted['id']}").status_code == 404
            gateway.ask("Three", kept)

    sent = model.requests[-1]["messages"]
    assert sent[0]["content"][1]["image_url"] == {"url": url, "detail": "low"}
    assert [each["content"] for each in sent[2:]] == ["Two", "Re: Two", "Three"]
