"""Wires together all of a node's operations, and tracks whether the node is ready for requests."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypedDict

from context_node.admission.streams import StreamBudget
from context_node.cluster.nodes.members import ShardMap
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.control.health.conditions import Readiness
from context_node.jobs.backup.destination import Destination
from context_node.service.accounts.gate import LimitGate
from context_node.service.accounts.sums import AccountSums
from context_node.service.answers.beginning.approvals import Approvals
from context_node.service.answers.beginning.begins import Begins
from context_node.service.answers.beginning.questions import Questions
from context_node.service.answers.beginning.takeovers import Takeovers
from context_node.service.answers.ending.ended_turns import EndedTurns
from context_node.service.answers.ending.last_bookings import LastBookings
from context_node.service.answers.ending.stops import Stops
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.live.drafts import Drafts
from context_node.service.answers.live.live_text import LiveText
from context_node.service.answers.refusals.refusals import Refusals
from context_node.service.answers.shared.late_answers import copy_late_answers
from context_node.service.answers.shared.live_answers import LiveAnswers
from context_node.service.answers.turns import Turns
from context_node.service.answers.withdrawals.withdrawn_answers import WithdrawnAnswers
from context_node.service.answers.writing.needs import Needs
from context_node.service.answers.writing.replies import Replies
from context_node.service.answers.writing.writers import Writers
from context_node.service.appends.appends import Appends
from context_node.service.chat_lists.feed import ListFeed
from context_node.service.chat_lists.rows import ChatRows
from context_node.service.chosen_branch import leads_detour
from context_node.service.contexts.clock_resets import ClockResets
from context_node.service.contexts.compactions import Compactions
from context_node.service.contexts.previews import Previews
from context_node.service.contexts.settings import ContextSettings
from context_node.service.contexts.writes import Writes
from context_node.service.feature_level import FeatureLevel
from context_node.service.files.files import Files
from context_node.service.files.leftovers import Leftovers
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants
from context_node.service.policies import NamedPolicies
from context_node.service.preparation import MessagePreparer
from context_node.service.privacy.audit import Audit
from context_node.service.privacy.closings import Closings
from context_node.service.privacy.copies import Copies
from context_node.service.privacy.descendants import Descendants
from context_node.service.privacy.erasure_previews import ErasurePreviews
from context_node.service.privacy.former_ids import FormerIds
from context_node.service.privacy.member_erasures import MemberErasures
from context_node.service.privacy.memberships import Memberships
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.privacy.old_rows import OldRows
from context_node.service.privacy.purged_forks import PurgedForks
from context_node.service.privacy.selections import Selections
from context_node.service.privacy.threads import Threads
from context_node.service.privacy.withholdings import Withholdings
from context_node.service.profiles import Profiles
from context_node.service.reads.ledger import Ledger
from context_node.service.reads.lists import Lists
from context_node.service.reads.reads import Reads
from context_node.service.routing import OperationRouter
from context_node.service.search.other_contexts import OtherContexts
from context_node.service.search.recalls import Recaller
from context_node.service.search.searcher import Searcher
from context_node.service.search.searches import Searches
from context_node.service.streams.streams import StreamReads
from context_node.service.transfer.backups import Backups
from context_node.service.transfer.forks import Forks
from context_node.service.transfer.lineages import Lineages
from context_node.service.transfer.loads import Loads
from context_node.service.transfer.missed_erasures import MissedErasures
from context_node.service.user_merges import UserMerges
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.quote_cleanups import QuoteCleanups
from context_node.service.windows.window_cache import WindowCache
from context_node.service.windows.window_reads import WindowReads
from context_node.service.write_locks import Detours, WriteLocks
from context_node.state.shard.commands import Defaults, Rules
from context_node.storage.disk import Worker


class NodeState:
    """A node's name and its readiness."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_ready = False
        self._reason = "The node is starting."

    def ready(self) -> Readiness:
        """Return whether the node is ready for requests, and the reason if it is not."""
        return Readiness(self.is_ready, self._reason)

    def open(self) -> None:
        """Mark the node as ready for requests."""
        self.is_ready, self._reason = True, ""

    def close(self, reason: str) -> None:
        """Mark the node as not ready for requests. `reason` is the explanation that readiness
        checks report, written as a full sentence."""
        self.is_ready, self._reason = False, reason


class _Common(TypedDict):
    """The constructor arguments that all subclasses of `Operations` share."""

    shards: ShardDirectory
    router: OperationRouter | None
    write_locks: WriteLocks
    rules: Rules
    now_ms: Callable[[], int]


class Service:
    """Holds all of a node's operations, grouped by topic: `service.appends`, `service.windows` and
    so on. In a cluster, it also lets other nodes call them."""

    def __init__(
        self,
        node: NodeState,
        *,
        shards: ShardDirectory,
        histories: HistoryReader,
        preparer: MessagePreparer,
        cache: WindowCache,
        searcher: Searcher,
        recall_timeout_s: float,
        router: OperationRouter | None,
        rules: Rules,
        defaults: Defaults,
        compactor_keys_dir: Path | None,
        stream_lag_max: int,
        stream_budget: StreamBudget,
        upload_bytes_per_second: int,
        has_archive: bool,
        worker: Worker,
        cluster_id: Callable[[], str],
        feature_level: FeatureLevel,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        bucket: Destination | None,
    ) -> None:
        """Create and connect the objects that implement the node's API. `router` is None on a
        standalone node, and `bucket` is None if files are not kept in object storage."""
        loader = WindowLoader(histories, preparer.recount, rules)
        detours = Detours(partial(leads_detour, shards), lambda id: self.writes.end_detour(id))
        common = _Common(
            shards=shards,
            router=router,
            write_locks=WriteLocks(detours),
            rules=rules,
            now_ms=now_ms,
        )
        self.feature_level = feature_level
        self.tenants = Tenants()
        # Cleanups and erasures call each other, so the lambda looks up `self.threads` late.
        self.quote_cleanups: QuoteCleanups = QuoteCleanups(
            **common,
            tenants=self.tenants,
            erase_derived=lambda context_id, erased: self.threads.erase_derived(context_id, erased),
        )
        settings = ContextSettings(
            write_locks=common["write_locks"],
            quote_cleanups=self.quote_cleanups,
            loader=loader,
            preparer=preparer,
            defaults=defaults,
            rules=rules,
            now_ms=now_ms,
        )
        self.writes: Writes = Writes(
            **common,
            quote_cleanups=self.quote_cleanups,
            loader=loader,
            preparer=preparer,
            settings=settings,
            has_archive=has_archive,
            random_bytes=random_bytes,
            stop_turn=lambda context_id: self.stops.stop_before_deletion(context_id),
            before_purge=lambda contexts: LastBookings(self.stops).before_purge(contexts),
            finish_fork_tasks=lambda replica, wanted: self.closings.finish(replica, wanted),
        )
        self.compactions = Compactions(
            **common, writes=self.writes, loader=loader, preparer=preparer
        )
        self.previews = Previews(**common, settings=settings, loader=loader, preparer=preparer)
        self.policies = NamedPolicies(
            **common,
            defaults=defaults,
            compactor_keys_dir=compactor_keys_dir,
            feature_level=feature_level,
        )
        self.windows = WindowReads(
            **common,
            histories=histories,
            preparer=preparer,
            cache=cache,
            quote_cleanups=self.quote_cleanups,
        )
        self.answers = LiveAnswers()
        self.reads = Reads(**common, histories=histories, discover_drafts=self.answers.discover)
        self.lists = Lists(**common)
        self.chat_rows = ChatRows(
            **common, lists=self.lists, histories=histories, feature_level=feature_level
        )
        self.list_feed = ListFeed(**common)
        self.streams = StreamReads(
            **common,
            windows=self.windows,
            histories=histories,
            stream_lag_max=stream_lag_max,
            budget=stream_budget,
            answers=self.answers,
        )
        self.searches = Searches(
            **common, lists=self.lists, histories=histories, searcher=searcher, tenants=self.tenants
        )
        self.other_contexts = others = OtherContexts(
            **common,
            searches=self.searches,
            histories=histories,
            tenants=self.tenants,
            wait_s=recall_timeout_s / 4,
        )
        self.files = Files(
            **common,
            bucket=bucket,
            upload_bytes_per_second=upload_bytes_per_second,
            random_bytes=random_bytes,
        )
        self.erasures = MessageErasures(
            **common,
            quote_cleanups=self.quote_cleanups,
            loader=loader,
            before_erasure=lambda id, seqs: LastBookings(self.stops).before_erasure(id, seqs),
        )
        self.threads = Threads(
            **common,
            erasures=self.erasures,
            lists=self.lists,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.purged_forks = PurgedForks(**common, feature_level=feature_level)
        self.descendants = Descendants(
            self.reads, self.lists, self.files, feature_level, self.purged_forks
        )
        self.closings: Closings = Closings(
            **common,
            descendants=self.descendants,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.copies = Copies(self.erasures, self.descendants, self.threads)
        self.memberships = Memberships(
            **common,
            reads=self.reads,
            writes=self.writes,
            feature_level=self.feature_level,
            stop_turns_of=lambda context_id, user: self.stops.stop(context_id, None, user),
        )
        self.member_erasures = MemberErasures(
            self.erasures, self.reads, self.lists, self.memberships, self.descendants, self.threads
        )
        self.appends = Appends(
            **common,
            windows=self.windows,
            histories=histories,
            loader=loader,
            preparer=preparer,
            recaller=Recaller(searcher, others, histories, preparer, recall_timeout_s),
            settings=settings,
            defaults=defaults,
            check_derived=self.threads.check_appended,
            copy_late_answers=partial(copy_late_answers, histories),
        )
        turn_log = TurnLog(
            self.appends, self.writes, histories, self.answers, common["write_locks"]
        )
        self.takeovers = Takeovers(
            **common, log=turn_log, histories=histories, answers=self.answers
        )
        self.withdrawn_answers = WithdrawnAnswers(
            **common,
            log=turn_log,
            descendants=self.descendants,
            erase_derived=self.threads.erase_derived,
            tenants=self.tenants,
        )
        self.stops: Stops = Stops(turn_log, shards)
        ended = EndedTurns(turn_log, histories)
        refusals = Refusals(turn_log, settings, now_ms)
        needs, replies = Needs(turn_log), Replies(turn_log)
        questions = Questions(turn_log, Approvals(turn_log), self.appends, histories, self.answers)
        self.account_sums = AccountSums(**common, feature_level=feature_level, worker=worker)
        self.limit_gate = LimitGate(**common, sums=self.account_sums)
        self.turns = Turns(
            **common,
            begins=Begins(
                log=turn_log,
                questions=questions,
                takeovers=self.takeovers,
                gate=self.limit_gate,
                refusals=refusals,
                needs=needs,
                replies=replies,
                shards=shards,
                now_ms=now_ms,
            ),
            writers=Writers(
                log=turn_log,
                ended=ended,
                refusals=refusals,
                needs=needs,
                replies=replies,
                shards=shards,
            ),
            stops=self.stops,
            withdrawn=self.withdrawn_answers,
            answers=self.answers,
        )
        self.drafts = Drafts(
            **common,
            takeovers=self.takeovers,
            stops=self.stops,
            ended=ended,
            log=turn_log,
            answers=self.answers,
        )
        self.live_text = LiveText(**common, answers=self.answers)
        self.withholdings = Withholdings(
            **common,
            quote_cleanups=self.quote_cleanups,
            files=self.files,
            histories=histories,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.profiles = Profiles(
            **common,
            appends=self.appends,
            writes=self.writes,
            erasures=self.erasures,
            others=others,
            withholdings=self.withholdings,
            histories=histories,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.former_ids = FormerIds(self.lists, self.writes, self.account_sums, self.tenants)
        self.user_merges = UserMerges(
            **common,
            former_ids=self.former_ids,
            lists=self.lists,
            writes=self.writes,
            stops=self.stops,
            profiles=self.profiles,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.erasure_previews = ErasurePreviews(
            **common,
            erasures=self.erasures,
            descendants=self.descendants,
            histories=histories,
            tenants=self.tenants,
            feature_level=feature_level,
        )
        self.selections = Selections(
            **common,
            writes=self.writes,
            files=self.files,
            tenants=self.tenants,
            former_ids=self.former_ids,
            threads=self.threads,
        )
        self.audit = Audit(**common)
        self.ledger = Ledger(**common)
        self.clock_resets = ClockResets(**common)
        self.loads = Loads(**common)
        self.lineages: Lineages = Lineages(
            **common,
            cluster_id=cluster_id,
            feature_level=feature_level,
            has_archive=has_archive,
            progress=lambda: self.backups.get_restore(),
            restored_backup=lambda: self.backups.shard_origin(0),
        )
        self.leftovers = Leftovers(bucket, self.lineages.known)
        self.backups: Backups = Backups(
            **common,
            memberships=self.memberships,
            loads=self.loads,
            erasures=self.erasures,
            withholdings=self.withholdings,
            writes=self.writes,
            policies=self.policies,
            histories=histories,
            files=self.files,
            worker=worker,
            cluster_id=cluster_id,
            feature_level=feature_level,
            lineages=self.lineages,
        )
        self.missed_erasures = MissedErasures(
            **common,
            account_sums=self.account_sums,
            lineages=self.lineages,
            histories=histories,
            writes=self.writes,
            copies=self.copies,
            memberships=self.memberships,
            withholdings=self.withholdings,
            tenants=self.tenants,
        )
        self.old_rows = OldRows(
            **common,
            feature_level=feature_level,
            has_archive=has_archive,
            stored_lineage=self.lineages.stored_lineage,
        )
        self.forks = Forks(
            **common,
            loads=self.loads,
            files=self.files,
            loader=loader,
            random_bytes=random_bytes,
            feature_level=feature_level,
        )
        if router is not None:
            router.serve(vars(self).values())
        self._node, self._shards, self._router = node, shards, router

    def ready(self) -> Readiness:
        """Return whether the node is ready for requests, and the reason if it is not."""
        # Unlike a lost quorum, this lasts until somebody acts, so the node must get no requests.
        if self._router is not None and (isolation := self._router.members.isolation()):
            return Readiness(False, isolation)
        return self._node.ready()

    @property
    def erasure_advice(self) -> str:
        """Where erased data stays and what to do about it, as far as this node knows now."""
        return " ".join(filter(None, [self.leftovers.advice, self.lineages.erasure_advice]))

    @property
    def node_id(self) -> str:
        """The id by which clients know this node. Empty until the node has joined a cluster."""
        return "" if self._router is None else self._router.members.public_id()

    def shard_map(self) -> ShardMap:
        """Return which node leads each shard, as far as this node knows."""
        router = self._router
        return ShardMap(self._shards.count, ()) if router is None else router.reports.shard_map()

    def leader_name(self, context_id: str) -> str:
        """The name of the node that leads the context's shard, as far as this node knows."""
        return self._node.name if self._router is None else self._router.leader_name(context_id)
