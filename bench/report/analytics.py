"""Times the manual's SQL queries on a large archive, in a Postgres with default settings.

A real node archives generated chats in every SDK's format. SQL then repeats their rows under other
ids, users and days until the archive has the wanted size.
"""

import argparse
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from formats.conversations import conversations, is_models
from support.api.cluster_calls import send
from support.archive.archive_calls import QUICK, query, wait_for_tables
from support.archive.postgres import postgres_server
from support.archive.view_checks import QUESTIONS
from support.disks.filled_nodes import wait_archived
from support.nodes.processes import running_node

CHATS = 180
REPEATED = {
    "messages": "context_id || '-' || n, incarnation, seq, role, token_count,"
    " inserted_at - n / 10 * interval '1 day', body, raw, node_data",
    "patched_metadata": "context_id || '-' || n, incarnation, seq, metadata, node_data",
    "contexts": "(jsonb_populate_record(contexts, jsonb_build_object("
    "'context_id', context_id || '-' || n, 'metadata', jsonb_build_object('user', n)))).*",
}


def archive_chats(dsn: str) -> None:
    with (
        TemporaryDirectory() as folder,
        running_node(Path(folder), *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as node,
    ):
        for chat in conversations(range(CHATS), is_tidy=True):
            url = f"{node.url}/v1/contexts/chat-{chat.seed}/messages"
            usage = {"usage": {"input_tokens": 900, "output_tokens": 90}}
            messages = [each | usage if is_models(each) else each for each in chat.messages]
            done = send(f"{url}?create=true&format={chat.dialect}", "POST", {"messages": messages})
            if chat.seed % 10 == 0:
                patch = {"metadata": {"rating": "down", "ending": "stopped"}}
                send(f"{url}/{done['seq']}/metadata", "PATCH", patch)
        wait_for_tables(dsn)
        wait_archived(node, dsn)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000)
    wanted = parser.parse_args().messages
    with postgres_server() as server:
        print("Filling the archive", flush=True)
        archive_chats(dsn := server.dsn)
        copies = wanted // query(dsn, "SELECT count(*) FROM contextstore.messages")[0][0]
        for table, columns in REPEATED.items():
            source = f"generate_series(1, {copies}) AS n, contextstore.{table}"
            query(dsn, f"INSERT INTO contextstore.{table} SELECT {columns} FROM {source}")
        query(dsn, "VACUUM ANALYZE")
        size = "pg_size_pretty(pg_database_size(current_database()))"
        print(*query(dsn, f"SELECT count(*), 'messages,', {size} FROM contextstore.messages")[0])
        for heading, statement in QUESTIONS.items():
            seconds = []
            for _ in range(3):
                began = time.perf_counter()
                rows = query(dsn, statement)
                seconds.append(time.perf_counter() - began)
            print(f"{median(seconds):6.2f} s {len(rows):6} rows  {heading}", flush=True)


if __name__ == "__main__":
    main()
