"""Types of the Rust extension (`node/native/`): Raft, additions to SQLite, and loops over words.

`context_node.raft` lists the duties of the caller of a `Group`. Every method of a group may raise
`ReplicaPanicked`. `ValueError` means that the caller violated its duties. Indexes and terms are in
`[0, 2**62)`, replica ids in `[1, 2**64)`. A group must not be used by two threads at once.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal, Self, final

from context_node.raft import (
    CommittedEntry,
    EntryId,
    HardStateFields,
    IncomingSnapshot,
    LoggedEntry,
    MemberChange,
    MessageHeader,
    OutgoingMessage,
    ReadState,
    RecordBounds,
    SnapshotTarget,
    SoftState,
)

@final
class Group:
    """One replica of one Raft group."""

    group_id: int
    replica_id: int

    def __init__(
        self,
        *,
        group_id: int,
        replica_id: int,
        seed: int,
        election_ticks: int = 10,
        heartbeat_ticks: int = 2,
        max_entry_bytes_per_message: int = 1 << 20,
        max_inflight_messages: int = 256,
        max_uncommitted_bytes: int = 64 << 20,
        max_committed_bytes_per_ready: int = 16 << 20,
        term: int = 0,
        vote: int = 0,
        commit: int = 0,
        snapshot_index: int = 0,
        snapshot_term: int = 0,
        conf_state: bytes | None = None,
        applied: int = 0,
        records: Sequence[bytes] = (),
    ) -> None:
        """Starts from durable data.

        A new group starts with its voters in `conf_state` and `snapshot_index = snapshot_term =
        term = commit = applied = 1` on each of them. A replica that joins later starts with 0 for
        all of these and waits for a snapshot. Otherwise the log begins after `snapshot_index` and
        `snapshot_term`, `conf_state` is the configuration at `applied`, and `snapshot_index <=
        applied <= commit <= last index`. `records` are the packed records of the log, oldest first.
        A hard state in them replaces `term` and `vote` if its term is later, and the greatest
        `commit` counts.

        Times are in ticks. An election starts after `[election_ticks, 2 * election_ticks)` without
        a leader, drawn from `seed`. `max_uncommitted_bytes` limits the proposals that are not
        committed yet, but always allows one. Raises `CorruptRecord` if the records are damaged, and
        `ValueError` if the values contradict each other.
        """

    def tick(self) -> bool:
        """Advances time by one step. True if `ready` may have work."""

    def campaign(self) -> None:
        """Starts an election now. Does nothing if that is not allowed: for a replica that is no
        voter, leads already, or has not applied all configuration changes."""

    def step(self, message: bytes) -> bool:
        """Takes a message of an authenticated peer. False if it was stale or from an unknown
        replica, and changed nothing. Raises `BadMessage`."""

    def confirm(self, leader: int, term: int, commit: int) -> bool:
        """Takes a heartbeat that needs no response, with the leader's commit index. False if this
        replica does not follow `leader` in `term`, and nothing changed."""

    def note_silence(self, ticks: int) -> None:
        """Tells a follower that was not being ticked for how many ticks its leader has been
        silent."""

    def propose(self, data: bytes) -> EntryId:
        """Appends `data` (not empty) to the leader's log and returns `(index, term)`. Never
        forwards. Raises `NotLeader`, `ProposalDropped`."""

    def propose_conf_change(
        self,
        changes: Sequence[MemberChange],
        context: bytes | None = None,
        transition: Literal["auto", "implicit", "explicit"] = "auto",
    ) -> EntryId:
        """Proposes `[(ChangeKind, replica id)]` and returns `(index, term)`. Without changes it
        ends a joint configuration that was entered explicitly.

        "auto": one change takes one step; several use a joint configuration that ends by itself.
        "implicit": always joint, ends by itself. "explicit": joint, ended by a later call. Raises
        `ConfChangeRefused`, `NotLeader`, `ProposalDropped`.
        """

    def read_index(self, context: bytes) -> bool:
        """Asks for an index at which a read is linearizable. The response comes in
        `Ready.read_states` with `context`.

        `context` must not be empty and never be used twice in the group. False if no replica can
        respond now: ask again later. True if a response is likely. It is not certain, so wait with
        a deadline.
        """

    def transfer_leader(self, to: int) -> bool:
        """Starts to transfer the leadership to voter `to`. Proposals are dropped until it ends.
        False if `to` is no voter, this replica, or already the target."""

    def report_unreachable(self, replica_id: int) -> None:
        """Reports that messages to this peer were lost, so that the leader probes it before it
        streams again."""

    def report_snapshot(self, replica_id: int, ok: bool) -> None:
        """Reports whether the snapshot sent to this peer has arrived."""

    def has_ready(self) -> bool:
        """Whether `ready` would return work."""

    def ready(self, awaits_commits: bool = True) -> Ready | None:
        """Returns the next batch of records to persist, messages to send and entries to apply. None
        if there is no work or a snapshot is being installed.

        With `awaits_commits`, a follower asks its leader for a message as soon as the entries that
        it acknowledges are committed. Otherwise it learns that with the next message.
        """

    def persisted(self, number: int) -> None:
        """Confirms that the records of all Readies up to `number` are durable (COMMIT returned) and
        that a snapshot among them is installed."""

    def apply_conf_change(self, index: int, *, refuse: bool = False) -> bytes:
        """Applies the committed configuration entry at `index`, in order. Returns the configuration
        then in force.

        `refuse`: the state machine rejects the entry. It then changes nothing, like an entry that
        does not fit the configuration. The end of a joint configuration cannot be rejected
        (`ValueError`), because the group would stay in it for ever.
        """

    def applied(self, index: int) -> None:
        """Confirms that the state machine has all effects up to `index`, which a Ready has
        returned."""

    def compact(self, index: int) -> None:
        """Removes entries up to `index`, at most `applied_index`. The term of `index` stays
        known."""

    def set_snapshot(self, index: int, term: int, conf_state: bytes, data: bytes) -> None:
        """Sets the snapshot for followers that are too far behind, until the next start. `data` is
        opaque.

        `index` is at most `applied_index`. A snapshot that does not include the follower, or is
        older than the start of the log, is not sent; `snapshot_requested` then asks for a newer
        one.
        """

    def clear_snapshot(self) -> None:
        """Withdraws the snapshot that was set."""

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`; None if the log does not hold it."""

    def status(self) -> Status:
        """The complete status. Too slow for the hot path."""

    def conf_state(self) -> bytes:
        """Returns the group's current membership, encoded."""

    @property
    def is_leader(self) -> bool: ...
    @property
    def leader_id(self) -> int:
        """The leader that this replica knows, or 0."""

    @property
    def role(self) -> int:
        """This replica's Raft role, as a value of `Role`."""

    @property
    def term(self) -> int: ...
    @property
    def commit(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def log_bytes(self) -> int:
        """The memory that the log's entries use, in bytes."""

    @property
    def persisted_number(self) -> int:
        """The newest Ready that counts as durable."""

    @property
    def snapshot_requested(self) -> int:
        """The least index of the snapshot that a follower waits for, or 0; see `set_snapshot`."""

    @property
    def poisoned(self) -> bool:
        """Whether a panic ended this replica."""

@final
class Ready:
    """A batch of work from Raft: records to persist, messages to send and entries to apply."""

    @property
    def number(self) -> int:
        """The sequence number of this batch, counted from 1 since the replica started."""

    @property
    def log_record(self) -> bytes:
        """The packed data to make durable; empty if there is none. It contains the hard state if
        that differs from the last one kept."""

    @property
    def must_sync(self) -> bool:
        """Whether `log_record` is not empty. A new commit index alone is not stored; it is part of
        the next record."""

    @property
    def first_index(self) -> int:
        """The first index in `log_record`; 0 without entries."""

    @property
    def last_index(self) -> int: ...
    @property
    def hard_state(self) -> HardStateFields | None:
        """`(term, vote, commit)` if it changed."""

    @property
    def messages(self) -> list[OutgoingMessage]:
        """The `(recipient, bytes)` messages that may be sent now, in order for each recipient."""

    @property
    def messages_after_persist(self) -> list[OutgoingMessage]:
        """The `(recipient, bytes)` messages to send only once this and all earlier records are
        durable."""

    @property
    def snapshot_targets(self) -> list[SnapshotTarget]:
        """`(to, index)` of the messages that carry a snapshot."""

    @property
    def committed(self) -> list[CommittedEntry]:
        """`(index, term, EntryKind, data)` to apply, in order."""

    @property
    def read_states(self) -> list[ReadState]:
        """`(index, context)` of reads that may be served once the index is applied."""

    @property
    def snapshot(self) -> IncomingSnapshot | None:
        """`(index, term, configuration, data)` to install now."""

    @property
    def soft_state(self) -> SoftState | None:
        """`(leader id, Role)` if it changed."""

@final
class Progress:
    """A leader's knowledge of one replica."""

    @property
    def replica_id(self) -> int: ...
    @property
    def match_index(self) -> int:
        """The replica's log is durable and equal to the leader's up to here."""

    @property
    def next_index(self) -> int: ...
    @property
    def state(self) -> Literal["probe", "replicate", "snapshot"]: ...
    @property
    def recent_active(self) -> bool:
        """Whether the replica has responded since the last check of the quorum."""

    @property
    def paused(self) -> bool: ...
    @property
    def pending_snapshot(self) -> int:
        """The index of the snapshot that is being sent to the replica, or 0."""

@final
class Status:
    """The status of one replica."""

    @property
    def group_id(self) -> int: ...
    @property
    def replica_id(self) -> int: ...
    @property
    def role(self) -> int: ...
    @property
    def leader_id(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def vote(self) -> int: ...
    @property
    def commit(self) -> int: ...
    @property
    def applied(self) -> int: ...
    @property
    def persisted(self) -> int:
        """The newest entry that is durable on this replica."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def log_bytes(self) -> int: ...
    @property
    def uncommitted_bytes(self) -> int: ...
    @property
    def voters(self) -> list[int]: ...
    @property
    def learners(self) -> list[int]: ...
    @property
    def voters_outgoing(self) -> list[int]: ...
    @property
    def learners_next(self) -> list[int]: ...
    @property
    def joint(self) -> bool: ...
    @property
    def transferee(self) -> int:
        """The voter that is to take over the leadership, or 0."""

    @property
    def pending_change(self) -> bool:
        """Whether a change of members may not be applied yet. Until then another one is refused."""

    @property
    def pending_reads(self) -> int: ...
    @property
    def snapshot_requested(self) -> int: ...
    @property
    def progress(self) -> list[Progress]:
        """All members by id; empty unless this replica leads."""

def unpack_log_record(
    record: bytes,
) -> tuple[HardStateFields | None, int, list[LoggedEntry]]:
    """Decode a record of the Raft log. Callers use the wrapper `raft.unpack_log_record`."""

def record_bounds(record: bytes) -> RecordBounds:
    """`(first index, last index, has a hard state)`; the indexes are 0 without entries. Fast: it
    does not verify the checksum."""

def encode_conf_state(
    voters: Sequence[int],
    learners: Sequence[int],
    voters_outgoing: Sequence[int],
    learners_next: Sequence[int],
    auto_leave: bool,
) -> bytes:
    """Encode a group's membership, for `ConfState.encode`."""

def decode_conf_state(data: bytes) -> tuple[list[int], list[int], list[int], list[int], bool]:
    """Decode a group's membership, for `ConfState.decode`."""

def decode_conf_change(kind: int, data: bytes) -> tuple[list[MemberChange], bytes]:
    """Decode a committed configuration entry: its changes, which are empty if it ends a joint
    configuration, and the context of `Group.propose_conf_change`. Raises `ValueError`."""

def peek_message(message: bytes) -> MessageHeader:
    """Read `(MessageKind, from, to, term)` from a Raft message without processing it. Raises
    `BadMessage`."""

def register_checksum_vfs(name: str, base: str) -> None:
    """Register a SQLite VFS `name` that checks every page of the VFS `base`. SQLite must have
    loaded this library as an extension. Databases need pages of 4,096 bytes, 4 of them reserved.
    Raises `RuntimeError` if there is no such VFS."""

def check_pages(file: int, first: int, count: int) -> tuple[int, int | None]:
    """Verify the checksums of up to `count` database pages from page `first`, counted from 0.
    `file` is the address of an open file of the checksum VFS. Returns the file's page count, and
    the first corrupt page found."""

def sync_file(file: int) -> None:
    """Make the writes to an open SQLite file durable, through its VFS, as SQLite itself does.

    `file` is the address of its `sqlite3_file` (`SQLITE_FCNTL_JOURNAL_POINTER`,
    https://sqlite.org/c3ref/c_fcntl_begin_atomic_write.html), which must stay open. Releases the
    interpreter's lock while it waits. Raises `OSError`, or the exception of a VFS in Python.
    """

@final
class FileSync:
    """A thread that does the same as `sync_file`, but never takes the interpreter's lock (unless
    the VFS does).

    `submit(file)` requests a sync. When it is finished, `fileno()` becomes readable, and `take()`
    returns the results in the order of the requests: None or an `OSError`. A file must stay open
    until its result was taken, or until `close`, which waits for all requests and ends the thread.
    After that `submit` raises `RuntimeError`.
    """

    def __init__(self) -> None: ...
    def fileno(self) -> int: ...
    def submit(self, file: int) -> None: ...
    def take(self) -> list[OSError | None]: ...
    def close(self) -> None: ...

@final
class TokenTable:
    """Counts tokens exactly as tiktoken does, in O(n log n) and a tenth of its memory.

    `packed` is as for `tokenizers.unpack`. The first of the `patterns` that matches gives the next
    piece of a text; with True, the last character of its match is left for the piece after it.
    Raises `ValueError` if either is invalid. Releases the GIL while it is built.
    """

    def __init__(self, packed: bytes, patterns: list[tuple[str, bool]]) -> None: ...
    def count(self, text: str) -> int:
        """The number of tokens of `text`. Safe from any thread; releases the GIL for a long text.
        Raises `ValueError` at a character that no pattern matches."""

@final
class WordCounter:
    """Counts tokens with a cache of up to `words_max` words; `len()` is the cache's size.
    `vocabularies.word_counter` explains the method."""

    def __init__(self, count_tokens: Callable[[str], int], words_max: int) -> None: ...
    def count(self, text: str) -> int:
        """The number of tokens of `text`. Safe from any thread."""

    def __len__(self) -> int: ...

def code_words(text: str) -> tuple[str, list[str]]:
    """Extract extra search terms from source code.

    Returns the parts of camel-case names as one text, and a list of lower-case terms: adjacent
    parts of a name joined by `_`, file names with and without their folder, and the first seven
    digits of each hash followed by `*`.
    """

def hash_words(words: Iterable[str]) -> tuple[int, bytes]:
    """Return the number of words, and their distinct hashes, sorted, 4 bytes each. Words with the
    same first letters get adjacent hashes, for prefix search."""

@final
class WordMatches:
    """Collects the messages that match a query's `terms`: at most 255 words, or prefixes of three
    or more letters with `*`. Hash collisions can cause false matches. For each term it counts all
    matching messages, and keeps the first `kept_max`."""

    def __new__(cls, terms: Sequence[str], kept_max: int) -> Self: ...
    def add(
        self,
        rows: Sequence[tuple[int, int, bytes | None]],
        blocks: Sequence[tuple[int, bytes, bytes, bytes, bytes]] = ...,
        spans: Sequence[tuple[int, int]] = ...,
    ) -> list[int]:
        """Search rows of `search_words`, and the messages of `search_blocks` whose row ids are in
        `spans`; higher row ids first. Returns the ids of the rows without their hashes. Raises
        `ValueError` for a damaged block."""

    def counts(self) -> list[int]:
        """For each term, the number of messages that have it."""

    def best(
        self, weights: Sequence[float], ordinals: Sequence[int], per_context: int, count: int
    ) -> list[tuple[int, int, bytes, float]]:
        """The `count` messages with the highest sums of the `weights` of their terms, as (row id,
        number of words, positions of the terms, sum). Those after a context's best `per_context`
        come last. Ties go to the first of the `ordinals`, then to the newer message. It releases
        the interpreter's lock."""

def change_block(
    hashes: bytes, ends: bytes, offsets: bytes, removed: bytes, added: Sequence[tuple[int, bytes]]
) -> tuple[bytes, bytes, bytes]:
    """Update a block of the search index, and return its new `hashes`, `ends` and `offsets`.

    The messages at the `removed` offsets go first. Each of `added` is an offset and its
    `hash_words`. Raises `ValueError` if an end is beyond the offsets, or needs more than 16 bits.
    """
