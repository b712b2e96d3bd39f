"""H8: erasures, withdrawals and deletions reach the copies in the data of earlier releases, which
has no record of them."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.api.cluster_calls import call, send
from support.archive.postgres import postgres_server
from support.nodes.processes import run_command, running_node
from support.releases.frozen import Release, releases

pytestmark = pytest.mark.slow


@pytest.fixture(params=releases(), ids=lambda release: release.folder.name)
def release(request: pytest.FixtureRequest) -> Release:
    return request.param


@pytest.fixture(
    params=[
        "volume",
        *[pytest.param(way, marks=pytest.mark.full) for way in ("backup", "archive", "export")],
    ]
)
def contexts(request: pytest.FixtureRequest, release: Release, tmp_path: Path) -> Iterator[str]:
    """The URL of the contexts of a node that has got a release's data in one of four ways."""
    with ExitStack() as stack:
        archive = {}
        if request.param in ("volume", "archive"):
            postgres = stack.enter_context(postgres_server())
            release.load_archive(postgres.dsn)
            archive = {"CONTEXTSTORE_ARCHIVE_POSTGRES": postgres.dsn}
        if request.param == "volume":
            data = release.unpack("data", tmp_path)
            node = stack.enter_context(running_node(data, "--shards", "2", **archive))
        else:
            node = stack.enter_context(running_node(tmp_path / "data", "--shards", "3"))
            words = {
                "backup": ("backup", "restore", str(release.unpack("backup", tmp_path))),
                "archive": ("archive", "restore"),
                "export": ("import", str(release.export)),
            }
            done = run_command(*words[request.param], "--url", node.url, **archive)
            assert done.returncode == 0, done.stderr
        yield f"{node.url}/v1/contexts"


def test_h8_taking_back_reaches_all_of_an_old_answer_and_its_copies(
    contexts: str, release: Release
) -> None:
    def erased(id: str) -> list[int]:
        messages = send(f"{contexts}/{id}/messages?branch=all&media=reference")["messages"]
        return [each["seq"] for each in messages if each.get("erased")]

    send(f"{contexts}/fork/metadata", "PATCH", {"metadata": {"visibility": "public"}})
    send(f"{contexts}/photos/messages/2", "DELETE")
    assert (erased("photos"), erased("fork")) == ([2], [2])
    send(f"{contexts}/photos", "DELETE")
    assert send(f"{contexts}/fork")["metadata"]["visibility"] == "private"
    assert call(f"{contexts}/fork/messages?user=")[0] == 404

    # The messages 2 to 4 are one answer, and 5 is its regeneration.
    link = {"id": "new-link", "seq": 4, "metadata": {"visibility": "public"}}
    send(f"{contexts}/turns/fork", "POST", link)
    send(f"{contexts}/turns/messages/3", "DELETE")
    withdrawn = send(f"{contexts}/turns/withdraw", "POST", {"message": 2, "reason": "No."})
    assert withdrawn["seqs"] == [2, 4]
    assert "shipped" not in str(send(f"{contexts}/new-link/messages?user="))

    if release.folder.name >= "0.6":  # Message 6 is the copy of the result 3.
        send(f"{contexts}/withdrawn/messages/3", "DELETE")
        assert erased("withdrawn") == [3, 6]
