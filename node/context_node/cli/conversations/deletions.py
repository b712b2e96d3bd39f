"""Implements `contextstore import --previous`, which repeats an old app's deletions in the store.

An app is imported once while it runs, and again after it has stopped. What its users have deleted
in between is in the previous file and not in the new one. Each such chat is purged before the
second import, which then stores whatever the new file still has of it.

A context is purged only if the previous file has all its messages. So a wrong file cannot destroy
anything that importing the previous file would not bring back.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import msgspec

from context_node.cli.conversations.importer import (
    ImportFailed,
    ImportOptions,
    check_same_user,
    compare_with_stored,
    read_entries,
)
from context_node.cli.remote.client import context_path, find_context
from context_node.cli.remote.concurrency import for_each
from context_node.server.exits import CannotStart
from context_windows.readers.files import Conversation, ConversationFile
from context_windows.readers.rows import stored_form
from contextstore import AsyncStore

Digests = dict[str, list[bytes]]
"""The digests of each conversation's messages, by its id in the file."""


@dataclass(slots=True)
class DeletionReport:
    purged: int
    kept: list[str]
    """The contexts that the old app has deleted, but that have messages from somewhere else."""


async def read_digests(file: ConversationFile) -> Digests:
    """Read the new file. Raises `CannotStart` if one of its conversations cannot be read."""
    digests: Digests = {}
    while (entry := await asyncio.to_thread(file.next)) is not None:
        if entry.conversation is None:
            raise CannotStart(
                f"{entry.location}: {entry.problem}\nWith --previous, this conversation would count"
                " as deleted, so nothing was changed. Correct it, or remove it from the file."
            )
        digests.setdefault(entry.conversation.id, []).extend(_digests(entry.conversation))
    return digests


async def with_deletions(
    previous: ConversationFile, present: Digests, options: ImportOptions
) -> AsyncIterator[Conversation]:
    """Yield the conversations of the previous file that have lost a message, or are gone."""
    async for entry in read_entries(previous, options):
        if (conversation := entry.conversation) is None:
            continue  # The first import has not stored it either.
        remaining = present.get(conversation.id)
        if remaining is None or Counter(_digests(conversation)) - Counter(remaining):
            yield conversation


async def purge_deleted(
    client: AsyncStore, previous: ConversationFile, present: Digests, options: ImportOptions
) -> DeletionReport:
    """Purge the contexts of `with_deletions`. This is safe to repeat."""
    report = DeletionReport(purged=0, kept=[])

    async def purge(conversation: Conversation) -> None:
        context_id = options.prefix + conversation.id
        if (found := await find_context(client, context_id)) is None:
            return
        if await _has_all_messages(client, conversation, found):
            # A fork that the old app has deleted is missing from the new file too.
            await client.request("DELETE", f"{context_path(context_id)}?purge=true&keep_forks=true")
            report.purged += 1
        elif conversation.id not in present:
            report.kept.append(context_id)

    await for_each(with_deletions(previous, present, options), purge, options.concurrency)
    return report


async def _has_all_messages(
    client: AsyncStore, conversation: Conversation, found: dict[str, Any]
) -> bool:
    """Whether the context `found` has nothing but what an import of `conversation` stores."""
    try:
        check_same_user(found["metadata"], conversation.config)
    except ImportFailed:
        return False
    stored, alignment = await compare_with_stored(client, conversation, found)
    matched = {*alignment.seqs}
    return not alignment.edited and all(message["seq"] in matched for message in stored)


def _digests(conversation: Conversation) -> list[bytes]:
    """Only roles and contents count, because a new rating or pin deletes nothing."""
    digests = []
    for message in map(stored_form, conversation.messages):
        content = msgspec.json.encode([message["role"], message["parts"]], order="sorted")
        digests.append(blake2b(content, digest_size=16).digest())
    return digests
