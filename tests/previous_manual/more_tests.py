"""Runs blocks for which the previous release has no test that is quick and free of internals.

This file joins that release's tests, so `support` and `ROOT` are the release's.
"""

import subprocess
from pathlib import Path

from support.archive.postgres import postgres_server, programs
from support.clients.typescript_client import build_client, install, npm
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import ROOT, blocks
from support.machine.waiting import wait_until
from support.nodes.processes import running_node


def test_the_page_of_the_library_prints_what_its_comments_say() -> None:
    PYTHON_SDKS.install()
    PYTHON_SDKS.run(ROOT / "tests/library/real_sdks.py", ROOT / "docs/using/library.md")


def test_the_example_in_next_js_has_no_type_error() -> None:
    example = ROOT / "examples/chat-nextjs"
    assert not (build_client() or install(example))
    command = "next typegen && tsc --incremental false"
    checked = npm("exec", "-c", command, folder=example, NEXT_TELEMETRY_DISABLED="1")
    assert checked.returncode == 0, checked.stdout


def test_each_query_works_in_the_archive(tmp_path: Path) -> None:
    with postgres_server() as server:
        psql = [programs() / "psql", server.dsn, "-Xq", "-v", "ON_ERROR_STOP=1", "-f", "-"]

        def has_views() -> bool:
            query = b"TABLE contextstore.chats"
            return subprocess.run(psql, input=query, capture_output=True).returncode == 0

        with running_node(tmp_path, "--shards", "2", CONTEXTSTORE_ARCHIVE_POSTGRES=server.dsn):
            wait_until(has_views, "the archive's views", 60, every_s=0.1)
        queries = [query for page in ROOT.glob("docs/**/*.md") for query in blocks(page, "sql")]
        subprocess.run(psql, input="".join(queries).encode(), check=True)
