"""Planted bugs of the archive: copies, marks, trims, erasures and reads (H6;
docs/operating/archive.md)."""

from support.contexts.planted import Mutant

ARCHIVER = "context_node.jobs.archive.archiver"
COPIER = "context_node.jobs.archive.copier"
BATCHES = "context_node.jobs.archive.batches"
COLD = "context_node.jobs.archive.cold"
ARCHIVE_MARKS = "context_node.state.apply.archive_positions"
CHANGES = "context_node.state.shard.changes"
CONTEXT = "context_node.state.shard.context"
HISTORY = "context_node.service.history"
STORING = "context_node.storage.databases.rows"

_WRITE = "            await self._archive.write(replica.shard, led.term, batch.messages, batch.contexts)\n"
_NOTE = "        accepted(await replica.propose(NoteArchived(self._now_ms(), tuple(batch.positions))))\n"
_ERASE = "            await self._archive.erase(replica.shard, led.term, purged)\n"
_ERASED = "            accepted(await replica.propose(NoteArchived(self._now_ms(), erased=tuple(purged))))\n"

MUTANTS = (
    Mutant(
        "a batch is marked as archived before Postgres has committed it",
        "H6",
        (
            (COPIER, _WRITE, "    " + _NOTE + _WRITE),
            (COPIER, "trimmed (H6).\n" + _NOTE, "trimmed (H6).\n"),
        ),
    ),
    Mutant(
        "a batch is marked as archived although Postgres refused it",
        "H6",
        (
            (
                COPIER,
                "        except MessagesMissing as error:\n",
                "        except ArchiveError:\n            pass\n        except MessagesMissing as error:\n",
            ),
        ),
    ),
    Mutant(
        "the mark of a partly copied context claims all of it",
        "H6",
        (
            (
                BATCHES,
                "Archived(context.id, meta.incarnation, copied, meta.revision, trim_to)",
                "Archived(context.id, meta.incarnation, last, meta.revision, trim_to)",
            ),
        ),
    ),
    Mutant(
        "a leader continues from its own memory, not from the mark in the log",
        "H6: a new leader continues exactly after the last confirmed message",
        (
            (
                BATCHES,
                "        copied = self._take(replica, context, held, last, limits.bytes)\n",
                "        meta.archive.seq = copied = self._take(replica, context, held, last, limits.bytes)\n",
            ),
        ),
    ),
    Mutant(
        "messages that the archive lost are copied only from the old mark on",
        "H6: the archive is complete, also after a restore from a backup",
        (
            (
                BATCHES,
                "archived_upto(meta, epoch) if again is None else again",
                "archived_upto(meta, epoch)",
            ),
        ),
    ),
    Mutant(
        "an erasure is marked as done before Postgres has committed it",
        "a purge reaches the archive",
        ((COPIER, _ERASE + _ERASED, _ERASED + _ERASE),),
    ),
    Mutant(
        "pending erasures are lost when the process ends",
        "a purge reaches the archive",
        ((STORING, "erasures=tuple(machine.erasures),", "erasures=(),"),),
    ),
    Mutant(
        "every replica writes to the archive, with the newest term that it knows",
        "the fence: only the current leader changes the archive",
        (
            (ARCHIVER, "one.leads and one.applied_term == one.group.term", "not one.failure"),
            (ARCHIVER, "if not replica.leads:", "if replica.failure:"),
            (ARCHIVER, "or not replica.leads", "or replica.failure"),
        ),
    ),
    Mutant(
        "a trim depends on the messages that a replica has already stored",
        "W5: rows follow from the log alone",
        (
            (
                ARCHIVE_MARKS,
                "upto = min(reached.trimmed_seq, meta.archive.seq)",
                "upto = min(reached.trimmed_seq, meta.archive.seq, context.tail_from - 1)",
            ),
        ),
    ),
    Mutant(
        "a trim removes unconfirmed messages",
        "H6",
        (
            (
                ARCHIVE_MARKS,
                "upto = min(reached.trimmed_seq, meta.archive.seq)",
                "upto = reached.trimmed_seq",
            ),
            (
                BATCHES,
                "max(meta.archive.trimmed_seq, min(archived_seq, meta.last_seq - keep))",
                "max(meta.archive.trimmed_seq, meta.last_seq - keep)",
            ),
        ),
    ),
    Mutant(
        "a read looks for the last trimmed message in the hot store",
        "H6: a read still finds trimmed messages",
        (
            (
                CONTEXT,
                "return min(self.meta.archive.trimmed_seq, self.meta.last_seq - len(self.tail))",
                "return min(self.meta.archive.trimmed_seq, self.meta.last_seq - len(self.tail)) - 1",
            ),
        ),
    ),
    Mutant(
        "a page leaves out messages that the archive lacks",
        "H6: a gap is an error, never a shorter history",
        (
            (
                COLD,
                "    if not found or [one.seq for one in found] != list(wanted[: len(found)]):\n",
                "    if False:\n",
            ),
            (
                BATCHES,
                "for one in hot_rows(replica, context, held + 1, last):",
                "for one in hot_rows(replica, context, held + 1 + (held % 5 == 4), last):",
            ),
        ),
    ),
)
