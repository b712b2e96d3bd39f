"""Implements `contextstore import`, which creates contexts from the conversations in a file.

An import is safe to repeat, because it skips the messages that a context already has. Each append
also carries an idempotency key and the expected message count, so a retry never appends twice.

Several conversations are imported at once, and only those are held in memory, each with the files
of one request. One that fails does not stop the others.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from hashlib import blake2b
from itertools import accumulate
from typing import Any, NamedTuple
from urllib.parse import quote
from weakref import WeakValueDictionary

import msgspec

from context_node.cli.conversations.alignment import Alignment, align
from context_node.cli.conversations.ancestries import imported_ancestry
from context_node.cli.conversations.named_policies import ImportedPolicies, PolicyMissing
from context_node.cli.conversations.owners import OwnerFinder, other_user
from context_node.cli.conversations.votes import NewVotes, new_votes
from context_node.cli.remote.client import REQUEST_ERRORS, context_path, find_context, reason
from context_node.cli.remote.concurrency import for_each
from context_node.cli.remote.progress import ProgressBar
from context_node.http.schema.responses import policy_for_request
from context_node.state.api.chat_lists import IMPORT_KEY_PREFIX
from context_node.state.api.requests import FORKED_FROM
from context_node.state.shard.branches import seqs_in
from context_node.state.shard.members import OWNER, user_id
from context_windows.messages.shapes import object_or_empty
from context_windows.readers.attachments import (
    NOTED_FILES,
    File,
    PartContents,
    count_files,
    files_in,
    with_files,
)
from context_windows.readers.files import Conversation, ConversationFile, Entry
from context_windows.readers.rows import InvalidRecord, column_time
from context_windows.readers.text import printable
from context_windows.readers.transcripts import GOES_BACKWARDS
from contextstore import AsyncStore, Conflict, NotFound, TooLarge

BATCH_BYTES_MAX = 2 << 20
"""Maximum size of the messages that an import appends in one request. It is half of a node's
default limit for request bodies."""

FILES_BYTES_MAX = 128 << 20
"""The highest `file_bytes_max` that a node can have. No more is loaded for one message."""

PROBLEMS_SHOWN_MAX = 50


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The options of an import. `prefix` is added before each id, `model` and `budget` override the
    file's values, and `batch` is the maximum number of messages in one append."""

    prefix: str = ""
    model: str | None = None
    budget: int | None = None
    concurrency: int = 8
    batch: int = 100
    trusts_policies: bool = False
    """Whether the import may create policies from the file that send messages to a model or a
    webhook. It is off by default, because an untrusted file could leak chats that way."""
    keeps_order: bool = False
    """Whether to import messages in the file's order even if their timestamps are out of order.
    Otherwise such a conversation is refused."""
    user_field: str | None = None
    """The field that names each conversation's owner, if the file has several that could."""
    user: str | None = None
    """The owner of all conversations."""


@dataclass(slots=True)
class ImportReport:
    """Counts what an import has done. `present` is the number of messages that already existed."""

    contexts: int = 0
    appended: int = 0
    present: int = 0
    failed: int = 0
    left_out: Counter[str] = field(default_factory=Counter)
    """How often each kind of content was skipped. The keys are descriptions to print for the
    user."""
    notes: Counter[str] = field(default_factory=Counter)
    """How often the import made each assumption about the file, such as reading the role `bot` as
    `assistant`. The keys are descriptions to print for the user."""


class ImportFailed(Exception):
    """A conversation was not imported completely. The error's text tells the user what to do."""


class Outgoing(NamedTuple):
    """A message to append, with the files that are to replace its notes, the largest last."""

    message: dict[str, Any]
    contents: PartContents
    files: Sequence[File]


class Encoded(NamedTuple):
    source: Outgoing
    json: bytes
    file_count: int


class Importer:
    """Uploads the conversations of one file to a node, for `contextstore import`."""

    def __init__(self, client: AsyncStore, options: ImportOptions, progress: ProgressBar) -> None:
        self.report = ImportReport()
        self._client = client
        self._options = options
        self._progress = progress
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per context id, so that two conversations with the same id are never imported at
        the same time."""
        self._policies = ImportedPolicies(client, progress.say, is_trusted=options.trusts_policies)

    async def run(self, file: ConversationFile) -> ImportReport:
        """Import every conversation. Raises `AccessDenied` if the node rejects the API key, and
        `InvalidFileError` if the file has no conversations."""
        entries = read_entries(file, self._options)
        await for_each(entries, partial(self._entry, file), self._options.concurrency)
        self.report.left_out = +self.report.left_out
        return self.report

    async def _entry(self, file: ConversationFile, entry: Entry) -> None:
        try:
            if entry.conversation is None:
                raise ImportFailed(entry.problem)
            conversation = _with_prefix(entry.conversation, self._options.prefix)
            self.report.left_out += conversation.left_out
            self.report.notes += conversation.notes
            if conversation.left_out and not conversation.messages:
                return
            async with self._locks.setdefault(conversation.id, asyncio.Lock()):
                await self._conversation(conversation)
            self.report.contexts += 1
        except (ImportFailed, PolicyMissing, *REQUEST_ERRORS) as failure:
            _failed(self.report, self._progress, entry, reason(failure))
        self._progress.reached(file.position, self._figures())

    def _figures(self) -> str:
        report = self.report
        failed = f", {report.failed:,} failed" if report.failed else ""
        return (
            f"{report.contexts:,} contexts, {report.appended + report.present:,} messages{failed}"
        )

    async def _conversation(self, conversation: Conversation) -> None:
        """Import one conversation, creating its context if needed. Messages that are already stored
        are skipped."""
        path = context_path(conversation.id)
        found = await find_context(self._client, conversation.id)
        done, head_seq = (found["last_seq"], found["head_seq"]) if found else (0, 0)
        new, seqs = conversation.messages, [*range(len(conversation.messages) + 1)]
        if found is not None:
            seqs, new = await self._compare(path, conversation, found)
        self.report.present += len(conversation.messages) - len(new)
        if found is not None and found["status"] != "active":
            return
        if (config := await self._config(conversation)) or found is None:
            await self._client.request("PUT", path, config)
        await self._add_own_fields(path, _own_fields(conversation, is_new=not done))
        # Appends continue the active branch, so it must end at the last stored message.
        if new and head_seq != done:
            await self._switch(path, done, done)
        cleared_seq = max(seqs[: conversation.cleared_seq + 1])
        cleared = max(0, cleared_seq - done)
        contents = {seqs[number]: each for number, each in conversation.contents.items()}
        messages = [*map(_unhidden, new[:cleared]), *new[cleared:]]
        unsent = [_outgoing(x, contents.get(seq, {})) for seq, x in enumerate(messages, done + 1)]
        await self._append_all(path, conversation.id, done, unsent[:cleared])
        # A context with later messages has been cleared before, and its user may have undone that.
        if cleared_seq and cleared_seq >= done:
            await self._client.request("PUT", f"{path}/cleared", {"through": cleared_seq})
        await self._append_all(path, conversation.id, done + cleared, unsent[cleared:])
        # If the context was complete before, its users may have chosen the branch that it has.
        count, is_at_end = done + len(new), new or head_seq == done == len(conversation.messages)
        if is_at_end and conversation.head_seq is not None and seqs[conversation.head_seq] != count:
            await self._switch(path, seqs[conversation.head_seq], count)
        if conversation.gaps and all(seqs[last + 1] == last + 1 for _, last in conversation.gaps):
            await self._client.request("PUT", path, {"gaps": conversation.gaps})
        if conversation.withheld_seq:
            await self._client.request("PUT", path, {"withheld_seq": conversation.withheld_seq})
        if conversation.is_deleted:
            # Each fork has the visibility that the file gives it.
            query = "keep_forks=true"
            if purge_at := column_time(conversation.purge_at):
                left_s = math.ceil(datetime.fromisoformat(purge_at).timestamp() - time.time())
                query += f"&purge_after={max(1, left_s)}s"
            await self._client.request("DELETE", f"{path}?{query}")

    async def _add_own_fields(self, path: str, own_fields: Mapping[str, Any]) -> None:
        for user, own in own_fields.items():
            try:
                await self._client.request("PATCH", f"{path}/own?user={quote(user)}", {"own": own})
            except NotFound:
                self.report.left_out["own fields of users who are not in their chat"] += 1
            except TooLarge:
                self.report.left_out["pins, tags and folders that together are too large"] += 1

    async def _switch(self, path: str, head: int | None, count: int) -> None:
        """Make an imported chat show the branch that ends at seq `head`. A chat has several
        branches if messages were edited or regenerated.

        Does nothing if the chat has grown beyond the `count` imported messages, because someone is
        already using it.
        """
        try:
            await self._client.request("PUT", f"{path}/branch", {"head": head, "if_seq": count})
        except Conflict as error:
            if error.code != "version_conflict":
                raise

    async def _config(self, conversation: Conversation) -> dict[str, Any]:
        """Return the settings of a conversation's context, and create the policy that they name."""
        config = dict(conversation.config)
        if conversation.ancestry is not None:
            prefix = self._options.prefix
            try:
                ancestry = await imported_ancestry(self._client, conversation.ancestry, prefix)
            except msgspec.ValidationError as error:
                raise ImportFailed(f"Its `ancestry` is invalid: {error}.") from None
            config["ancestry"] = msgspec.to_builtins(ancestry)
        if self._options.model is not None:
            config["model"] = self._options.model
        if self._options.budget is not None:
            config["token_budget"] = self._options.budget
        if isinstance(config.get("policy"), dict):
            config["policy"] = policy_for_request(config["policy"])
            if isinstance(ref := config["policy"].get("ref"), str):
                await self._policies.ensure(ref, conversation.named_policy)
        return config

    async def _compare(
        self, path: str, conversation: Conversation, found: dict[str, Any]
    ) -> tuple[list[int], list[dict[str, Any]]]:
        """Compare a conversation with the context `found`, which has its id, and add the votes that
        it lacks. Returns the fields `seqs` and `new` of their `Alignment`. Raises `ImportFailed` if
        they do not match."""
        is_complete = conversation.is_deleted and found["last_seq"] == len(conversation.messages)
        if found["status"] != "active" and not is_complete:
            # A PUT would restore the deleted context.
            raise ImportFailed(
                "The context was deleted. Purge it first (DELETE with ?purge=true), or use"
                " another --prefix."
            )
        check_same_user(found["metadata"], conversation.config)
        stored, alignment = await compare_with_stored(self._client, conversation, found)
        seqs, new, edited, is_same_chat = alignment
        if not is_same_chat:
            raise ImportFailed(
                "The context contains another conversation, with other messages of the user. The"
                " file must have each conversation from its first message, also to add new ones. If"
                " it has, use another --prefix, or purge the context first."
            )
        noted_seqs = {seqs[number] for number in conversation.contents}
        kept = sum(count_files(each["parts"]) for each in stored if each["seq"] in noted_seqs)
        self.report.left_out[NOTED_FILES] -= min(kept, conversation.left_out[NOTED_FILES])
        if found["status"] == "active":
            await self._add_votes(path, new_votes(stored, conversation.messages, seqs))
        if edited:
            self.report.left_out["changes of messages that the store has already"] += edited
        if len(conversation.messages) - len(new) < len(stored):
            how = "which stay on a branch of their own" if new else "which stay"
            self.report.notes[f"Contexts with more messages than the file, {how}"] += 1
        return seqs, new

    async def _add_votes(self, path: str, votes: NewVotes) -> None:
        self.report.left_out["ratings of messages that have another one already"] += votes.changed
        for seq, patch in votes.patches.items():
            url = f"{path}/messages/{seq}/metadata"
            await self._client.request("PATCH", url, {"metadata": patch})

    async def _append_all(
        self, path: str, context_id: str, done: int, messages: Sequence[Outgoing]
    ) -> None:
        """Append `messages` in batches to a context that has `done` messages."""
        unsent = batches(map(_encoded, messages), self._options.batch)
        # In a thread, because it reads files.
        while batch := await asyncio.to_thread(lambda: next(unsent, None)):
            await self._append(path, context_id, done, batch)
            done += len(batch)

    async def _append(self, path: str, context_id: str, first: int, bodies: list[Encoded]) -> None:
        """Append `bodies` to a context, which must have exactly `first` messages so far. If the
        node rejects the request as too large, send it in halves. A message that is too large by
        itself loses its largest files, one by one."""
        while not await self._try_append(path, context_id, first, bodies):
            if len(bodies) > 1:
                half = len(bodies) // 2
                await self._append(path, context_id, first, bodies[:half])
                await self._append(path, context_id, first + half, bodies[half:])
                return
            source = bodies[0].source
            smaller = source._replace(files=source.files[:-1])
            bodies = [await asyncio.to_thread(_encoded, smaller)]
        self.report.appended += len(bodies)
        self.report.left_out[NOTED_FILES] -= sum(each.file_count for each in bodies)

    async def _try_append(
        self, path: str, context_id: str, first: int, bodies: list[Encoded]
    ) -> bool:
        """Return False if the request is too large, and can be made smaller."""
        body = b'{"if_seq":%d,"messages":[%b]}' % (first, b",".join(each.json for each in bodies))
        key = idempotency_key(context_id, body)
        try:
            await self._client.request("POST", f"{path}/messages", body, key=key)
        except REQUEST_ERRORS as error:
            if isinstance(error, TooLarge) and (len(bodies) > 1 or bodies[0].source.files):
                return False
            if error.code == "version_conflict":
                raise ImportFailed(
                    "Another client appended to the context during the import. Run the import again"
                    " to compare the messages."
                ) from error
            last = first + len(bodies)
            position = f"messages {first + 1} to {last}" if len(bodies) > 1 else f"message {last}"
            raise ImportFailed(f"{position}: {reason(error)}") from error
        return True


async def compare_with_stored(
    client: AsyncStore, conversation: Conversation, found: dict[str, Any]
) -> tuple[list[dict[str, Any]], Alignment]:
    """Return the messages of all branches of the context `found`, and their match with those of
    `conversation`."""
    path, last_seq = context_path(found["id"]), found["last_seq"]
    stored: list[dict[str, Any]] = []
    after: int | None = 0
    while after is not None and after < last_seq:
        query = f"after_seq={after}&limit={min(last_seq - after, 1000)}&branch=all"
        if conversation.contents:  # Their files are not compared, and could fill the memory.
            query += "&media=reference"
        page = await client.request("GET", f"{path}/messages?{query}")
        stored += page["messages"]
        after = page["next"]
    gaps = {*seqs_in(conversation.gaps)}
    return stored, align(stored, conversation.messages, last_seq, conversation.contents, gaps)


async def dry_run(
    file: ConversationFile, progress: ProgressBar, options: ImportOptions
) -> ImportReport:
    """Report what importing `file` into an empty store would do. No node is contacted, so sizes and
    settings are not checked."""
    report = ImportReport()
    async for entry in read_entries(file, options):
        if (conversation := entry.conversation) is None:
            _failed(report, progress, entry, entry.problem)
            continue
        files = sum(len(files_in(each)) for each in conversation.contents.values())
        report.left_out += conversation.left_out - Counter({NOTED_FILES: files})
        report.notes += conversation.notes
        report.contexts += bool(conversation.messages or not conversation.left_out)
        report.appended += len(conversation.messages)
        progress.reached(file.position, f"{report.contexts:,} contexts")
    return report


def _failed(report: ImportReport, progress: ProgressBar, entry: Entry, problem: str) -> None:
    report.failed += 1
    if report.failed <= PROBLEMS_SHOWN_MAX:
        named = f" ({entry.conversation.id})" if entry.conversation is not None else ""
        progress.say(printable(f"{entry.location}{named}: {problem}"))
    elif report.failed == PROBLEMS_SHOWN_MAX + 1:
        progress.say("further failures are counted, but not shown")


def _own_fields(conversation: Conversation, *, is_new: bool) -> Mapping[str, Any]:
    """Return the patches of people's own fields, by user.

    Another app is imported again while it still runs, so its file has the newer fields. After the
    first import of our own export, the store has.
    """
    patch = conversation.owners_fields
    if (owner := _owner(conversation)) and (any(patch.values()) or (patch and not is_new)):
        return {owner: patch}
    return conversation.own_fields if is_new else {}


def _owner(conversation: Conversation) -> str | None:
    config = conversation.config
    metadata = config.get("default_metadata", {}) | object_or_empty(config.get("metadata"))
    return user_id(metadata.get(OWNER))


def _unhidden(message: dict[str, Any]) -> dict[str, Any]:
    """Leave it to the clearing to hide a cleared message, so that the user can still undo that."""
    if message.get("cleared") is not True:
        return message
    return {name: value for name, value in message.items() if name not in ("hidden", "cleared")}


def check_same_user(stored: dict[str, Any], config: dict[str, Any]) -> None:
    """Raise `ImportFailed` if a context's metadata and a conversation's settings name two users."""
    for given in config.get("metadata"), config.get("default_metadata"):
        if isinstance(given, dict) and (difference := other_user(stored, given)):
            raise ImportFailed(
                f"The context and the file name two users, {difference}, so nothing was changed."
                " Give each user's chat its own id, or use another --prefix."
            )


def _with_prefix(conversation: Conversation, prefix: str) -> Conversation:
    """Return the conversation with `prefix` before its id. If it was forked from another
    conversation, its reference to that conversation gets the prefix too."""
    config, metadata = conversation.config, conversation.config.get("metadata")
    # An erasure finds a fork of an older export by this reference.
    if isinstance(metadata, dict) and isinstance(source := metadata.get(FORKED_FROM), str):
        config = {**config, "metadata": {**metadata, FORKED_FROM: prefix + source}}
    return replace(conversation, id=prefix + conversation.id, config=config)


async def read_entries(file: ConversationFile, options: ImportOptions) -> AsyncIterator[Entry]:
    """Yield the file's entries with their owners. One that must not be imported has a problem."""
    owners = OwnerFinder(options.user_field, options.user)
    # In a thread, because standard input may be a slow pipe, and running requests must not wait.
    while (entry := await asyncio.to_thread(file.next)) is not None:
        try:
            if (found := entry.conversation) and (found.messages or not found.left_out):
                _check_order(found, options.keeps_order)
                found = owners.with_owner(found)
                if any(found.owners_fields.values()) and not _owner(found):
                    found.left_out["pins, tags and archived states of chats without an owner"] += 1
                entry = replace(entry, conversation=found)
        except InvalidRecord as error:
            entry = replace(entry, conversation=None, problem=str(error))
        yield entry


def _check_order(conversation: Conversation, keeps_order: bool) -> None:
    if conversation.notes[GOES_BACKWARDS] and not keeps_order:
        raise InvalidRecord(
            f"The times of {conversation.id} go backwards, or an answer comes before a question of"
            " the same time, so its messages are probably shuffled. Write them in order of time, as"
            " with ORDER BY created_at. If the file's order is right, add --keep-order."
        )


def _outgoing(message: dict[str, Any], contents: PartContents) -> Outgoing:
    files = sorted(files_in(contents), key=lambda file: file.size_bytes)
    totals = accumulate(file.size_bytes for file in files)
    count = sum(total <= FILES_BYTES_MAX for total in totals)
    return Outgoing(message, contents, files[:count])


def _encoded(source: Outgoing) -> Encoded:
    if not source.files:
        return Encoded(source, msgspec.json.encode(source.message), 0)
    parts = with_files(source.message["parts"], source.contents, source.files)
    json = msgspec.json.encode({**source.message, "parts": parts})
    return Encoded(source, json, count_files(parts))


def batches(messages: Iterable[Encoded], count_max: int) -> Iterator[list[Encoded]]:
    """Split `messages` into batches that each fit one append request."""
    batch: list[Encoded] = []
    size = 0
    for message in messages:
        if batch and (len(batch) == count_max or size + len(message.json) > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch.append(message)
        size += len(message.json)
    if batch:
        yield batch


def idempotency_key(context_id: str, body: bytes) -> str:
    """Derive an append request's idempotency key from its body, so that repeating an import never
    appends the same messages twice."""
    # The body includes `if_seq`, so equal messages at different positions get different keys.
    return (
        IMPORT_KEY_PREFIX + blake2b(context_id.encode() + b"\0" + body, digest_size=20).hexdigest()
    )
