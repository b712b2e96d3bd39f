"""The largest legal form of every route: its request, and the state that it works on.

All sizes follow from the node's limits. The contents are ordinary text and a valid picture.
"""

import random
import re
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from hashlib import sha256
from typing import Any

import msgspec

from context_node.base.config.settings import KIB
from context_node.http.schema.parsing import BATCH_PARTS_MAX
from context_node.jobs.backup.erasures import PART_EVENTS
from context_node.jobs.backup.usage_rows import PART_ROWS
from context_node.server.options import NodeOptions
from context_node.service.history import ROWS_PER_READ
from context_node.service.policies import POLICIES_BYTES_MAX
from context_node.state.api.requests import TOKEN_BUDGET_MAX
from context_node.state.api.searches import ENTRY_CHARS_MAX, TOKENS_MAX
from context_node.state.search.words import QUERY_WORDS_MAX
from context_node.state.shard.accounts import Counts, UsageRow
from context_node.state.shard.audit import Actor, AuditEvent
from context_node.state.shard.branches import BRANCHES_MAX
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.loads import PART_MESSAGES_BYTES_MAX, LoadPart, RowBatch
from context_node.state.window.stored_items import encode_info
from context_node.storage.databases.packing import pack
from context_windows.compaction.plan import WINDOW_BYTES_MAX
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.items import Info
from context_windows.window.preambles import Preamble
from support.media import b64

WINDOW_TOKENS = 1_000_000
"""The window of the largest models. The state `wide` has the largest that a node allows."""
SLACK_BYTES = KIB
"""Room for the JSON around a text."""
WORDS = re.findall(
    r"\w+",
    "the order was sent on Monday and should arrive this week please check your address before we"
    " ship another parcel thank you for waiting our team will answer every question about prices"
    " returns invoices or delivery times as soon as possible if anything is missing let us know",
)

encode = msgspec.json.encode


@dataclass(frozen=True)
class Request:
    """`path` has the parameters of the route's path. `{…}` in them and in `query`, and in a `body`
    that is a string, stands for a fact of the cluster: `cluster_id`, `now_ms`, or the `leader` of
    shard 0."""

    route: str
    path: Mapping[str, object] = field(default_factory=dict)
    query: str = ""
    body: bytes | str = b""


@dataclass(frozen=True)
class Case:
    """One form of a route. `request` gets the number of the request: 0 for the one that is sent
    alone. The cases of a state come in an order in which each leaves enough of it for the next."""

    route: str
    form: str
    states: tuple[str, ...]
    request: Callable[[int], Request]


class LargestRequests:
    """The requests for nodes with these `options`. `count` is how often each case is sent."""

    def __init__(self, options: NodeOptions, count: int) -> None:
        self._limits = options.limits
        self._items = options.window_items_max
        self._count = count
        self._last_results = "", b""
        self._message_bytes = self._limits.message_bytes_max - SLACK_BYTES
        self._policy_count = POLICIES_BYTES_MAX // (2 * self._limits.preamble_bytes_max)
        self._wide_count = WINDOW_BYTES_MAX // self._limits.message_bytes_max - 1

    def cases(self) -> list[Case]:
        """Every route, some in several forms. No body is built before it is needed."""
        limits, items, cases = self._limits, self._items, list[Case]()

        def add(route: str, form: str, states: str, query: str = "", body: Any = b"", **path: Any):  # type: ignore[no-untyped-def]
            """A callable gets the number of the request. `#` in the path stands for it."""

            def request(n: int) -> Request:
                values = {name: each(n) if callable(each) else each for name, each in path.items()}
                named = {name: str(each).replace("#", str(n)) for name, each in values.items()}
                content = body(n) if callable(body) else body
                is_ready = isinstance(content, bytes | str)
                return Request(route, named, query, content if is_ready else encode(content))

            cases.append(Case(route, form, tuple(states.split()), request))

        page, words = f"limit={limits.page_messages_max}", "+".join(WORDS[:QUERY_WORDS_MAX])
        patch = {"metadata": self._metadata}
        step = {"message": _message("And now?"), "window": {"format": "anthropic"}}

        for route in ("getLive", "getReady", "getMetrics", "getOpenapi", "getDocs", "getRunbook"):
            add(route, "", "")
        for route in ("getConsole", "getShardMap", "getCluster", "getSelf", "getNodePolicies"):
            add(route, "", "")
        for route in ("getBackupOrigin", "getRestore"):
            add(route, "", "")
        add("beginCluster", "", "", body='{{"cluster_id": "{cluster_id}"}}')
        add("changeCluster", "", "", body={"replication_factor": 3})
        add("changeNode", "", "", body={"cordoned": False}, node="n1")
        add("addLearner", "", "", body='{{"node": {leader}}}', shard=0)
        add("changeMembers", "", "", body={}, shard=0)
        add("transferLeader", "to itself", "", body='{{"node": {leader}}}', shard=0)
        totals = ("started_at_ms", "finished_at_ms", "contexts", "messages", "bytes")
        add("noteBackup", "", "", body={"name": "b" * 256, **dict.fromkeys(totals, 1)})
        add("setSite", "", "", body={"site": "s" * 512})
        add("replaceCluster", "", "", body={"cluster_id": "c" * 256, "force": True})
        add("recordRestore", "", "", body={"restored": {"cluster_id": "c" * 32, "at_ms": 1}})
        add("finishRestore", "", "")

        add("putContext", "tools", "", body=lambda _: self._settings, id="tools-#")
        add("createContext", "tools", "", body=lambda _: self._settings)
        add("getContext", "tools", "tools", id="tools-#")
        add("patchMetadata", "tools", "tools", body=patch, id="tools-#")
        add("getWindow", "tools", "tools", "format=anthropic", id="tools-#")

        def policy_name(n: int) -> str:
            return f"policy-{n % self._policy_count}"

        def policy(n: int) -> dict[str, Any]:
            return {**self._policy, "token_budget": WINDOW_TOKENS + 1 + n}

        add("putPolicy", "tools", "", body=policy, name=policy_name)
        add("getPolicy", "tools", "policies", name=policy_name)
        add("listPolicies", "tools", "policies")
        add(
            "deletePolicy",
            "tools",
            "policies",
            name=lambda n: policy_name(n) if n < self._policy_count else "p-#",
        )

        new = "create=true"
        add("appendMessages", "large", "", new, lambda _: self._large_batch, id="large-#")
        add("appendMessages", "many", "", new, lambda _: self._full_batch, id="batch-#")
        add("appendMessages", "parts", "", new, lambda _: self._parts_batch, id="parts-#")
        add("appendMessages", "file", "", new, lambda _: self._file_batch, id="upload-#")
        question = {**self._largest_messages[0], "id": "q"}
        begin = {"message": question, "token": "t", "window": {"format": "anthropic"}}
        add("beginTurn", "", "", new, begin, id="turn-#")
        reports = [
            {"context_id": f"turn-{n}", "token": "t", "text": "😀" * 200} for n in range(100)
        ]
        add("reportProgress", "", "", body={"turns": reports})
        answer = {"messages": [{**self._largest_messages[0], "role": "assistant"}]}
        add("writeTurn", "", "", body=answer, id="turn-#", token="t")
        passages = {"passages": [{"text": "word " * 200, "title": "😀" * 100}] * 1_000}
        add("writeTurn", "passages", "turns", body=passages, id="tool-#", token="t")
        add("withdrawAnswer", "", "", body={"message": 1, "reason": "😀" * 2_000}, id="turn-#")
        add("claimTakeovers", "", "", body={"app": "app", "limit": 100})
        add("declineTakeover", "", "", id="turn-#", seq=1)
        add("stopAnswers", "", "open", id="open-#")
        for form in "text", "numbers", "base64", "many":
            results = partial(self._results, form)
            add("writeTurn", f"results: {form}", "turns", body=results, id="tool-#", token="t")
        add("previewPolicy", "given", "", body=lambda _: self._full_batch)

        add("getFile", "", "file", id="file", sha256=lambda _: sha256(self._picture).hexdigest())
        for route in ("getWindow", "getMessages", "exportContext", "streamContext"):
            add(route, "file", "file", id="file")
        add("forkContext", "file", "file", id="file")

        add("listContexts", "", "many", f"prefix=many-&{page}&order=-last_message_at")
        add("searchContexts", "", "many long", f"q={words}&limit=100&per_context=100")
        question = {"message": _message(self._text(4_000)), "window": {"format": "openai"}}
        add("appendMessages", "recall in a scope", "user", body=question, id="asking-#")
        add("searchContext", "scope", "user", f"q={words}&limit=100&scope=true", id="asking-#")
        add("forget", "", "user entries", "metadata.user=ana", seq=lambda n: 1 + n)
        add("getProfile", "", "user", "metadata.user=ana")
        add(
            "remember",
            "",
            "user",
            "metadata.user=ana",
            body={"text": "so" * (ENTRY_CHARS_MAX // 2)},
        )
        add("deleteContext", "quoted", "user", "purge=true", id="said-#")
        add("getKey", "", "many")
        add("listKeys", "", "many")
        add("exportContexts", "", "many", "prefix=many-&ids_only=true")
        add("exportContexts", "file", "file", "prefix=file")
        add("eraseContexts", "", "many", body={"prefix": "many-"})
        add("resetClock", "", "many", body='{{"now_ms": {now_ms}}}', shard=0)
        add("getUsage", "", "many", "days=400")
        everyone = {"since": "1970-01-01T00:00:00Z", "by": "user", "limit": 100_000}
        add("getAccountUsage", "", "many", body=everyone)
        add("eraseAccount", "", "many", body={"account": "acme"})
        add("addUsage", "", "many", body={"usage": {"input_tokens": 1}})
        add("getAudit", "", "many", "limit=1000")

        for state, last_seq in (("long", items - 100), ("wide", self._wide_count - 1)):
            past = f"at_version={last_seq // (limits.batch_messages_max if state == 'long' else 3)}"
            add("getWindow", state, state, "format=anthropic", id=state)
            add("getWindow", f"{state}, past", state, f"{past}&explain=true", id=state)
            add("getWindow", f"{state}, fitted", state, "model=gpt-4o&format=openai", id=state)
            add("appendMessages", f"{state}, step", state, body=step, id=state)
            preview = {"context": state, "token_budget": 100_000, "include_window": True}
            add("previewPolicy", state, state, body=preview)
            add("searchContext", state, state, f"q={words}&limit=100", id=state)
            add("exportContext", state, state, "format=openai", id=state)
            add("streamContext", state, state, id=state)
            add("forkContext", state, state, body={"seq": last_seq}, id=state)
        add("getMessages", "", "deep", f"{page}&format=anthropic", id="deep")
        for state in "file", "wide", "deep":
            add("getUiMessages", state, state, page, id=state)
            add("getUiTree", state, state, id=state)
            add("streamUiEvents", state, state, f"{page}&duration_s=0.01", id=state)
        add("streamUiChunks", "", "wide", body={"position": {"seq": 1}}, id="wide")
        add("getTail", "", "deep", page, id="deep")
        add("getMessageById", "", "wide", "format=openai", id="wide", message_id="m1")
        add("createStreamTicket", "", "wide", id="wide")
        rows = msgspec.msgpack.encode
        wants = {"type": "rows", "wants": [[ordinal] for ordinal in range(1, 257)]}
        add("readBackupPage", "", "deep", body=rows((0, wants, None)))
        add("compareReplicas", "", "deep", shard=0)
        add("patchMessageMetadata", "", "wide", body=patch, id="wide", seq=1)
        add("patchMessageMetadataById", "", "wide", body=patch, id="wide", message_id="m2")
        add("pinMessage", "deep", "deep", id="deep", seq=lambda n: 2 + n % 2)
        add("unpinMessage", "deep", "deep", id="deep", seq=lambda n: 2 + n % 2)
        add("compactContext", "deep, rebuild", "deep", body={"rebuild": True}, id="deep")
        add(
            "switchBranch",
            "wide",
            "wide",
            body=lambda n: {"head": self._wide_count - n % 2},
            id="wide",
        )
        add("compactContext", "wide, rebuild", "wide", body={"rebuild": True}, id="wide")
        add("compactContext", "replace", "wide", body=lambda _: self._replacement, id="wide")

        add("getMessages", "branches", "branches", f"{page}&branch=all", id="branches")
        add(
            "switchBranch", "branches", "branches", body=lambda n: {"through": 2 + n}, id="branches"
        )

        fork = "fork-#"
        add("getWindow", "each its own", "forks", "format=openai", id=fork)
        add("appendMessages", "each its own", "forks", body=step, id=fork)
        add("reportUsage", "", "forks", body={"usage": {"input_tokens": WINDOW_TOKENS}}, id=fork)
        add("putContext", "recount", "forks", body={"recount": True}, id=fork)
        add("pinMessage", "each its own", "forks", id=fork, seq=items // 2)
        add("hideMessage", "", "forks", id=fork, seq=items // 4)
        add("unhideMessage", "", "forks", id=fork, seq=items // 4)
        for route in "hideMessageById", "unhideMessageById":
            add(route, "", "forks", id=fork, message_id=f"m{items // 4}")
        members = {"add": [f"user-{number}" for number in range(100)]}
        add("changeChatMembers", "", "forks", body=members, id=fork)
        own = {"own": {"tags": ["tag"] * 160}}
        add("patchOwn", "", "forks", "user=user-0", body=own, id=fork)
        add("getOwnFields", "", "forks", id=fork)
        add("mergeUser", "", "forks", body={"user": "u" * 1_000, "into": "a" * 1_000})
        add("listChats", "", "forks", body={"user": "user-0", "limit": 200})
        add("getChatChanges", "", "forks", body={"user": "user-0", "since": "x" * 16_000})
        for name, budget in (("smaller", 8_000), ("refilled", WINDOW_TOKENS)):
            call = {"settings": {"token_budget": budget}}
            add("getWindowForSettings", name, "forks", "format=openai", body=call, id=fork)
        add("putContext", "another model", "forks", body={"tokenizer": "cl100k_base"}, id=fork)
        add("switchBranch", "each its own", "forks", body={"head": items - 100}, id=fork)
        add("compactContext", "each its own", "forks", body={"rebuild": True}, id=fork)
        add("eraseMessage", "", "forks", id="long", seq=lambda n: items // 2 + n % 3)
        add("eraseMessageById", "", "forks", id=fork, message_id=f"m{items - 200}")
        add("appendMessages", "evicting", "forks", body=lambda _: self._full_batch, id=fork)
        add("clearContext", "", "forks", body={}, id=fork)
        add("deleteContext", "", "forks", "purge=true", id=fork)

        add("restoreContext", "", "", body=lambda n: self._part(f"load-{n}", 1, None), id="old-#")
        add("beginRestore", "", "empty", body=lambda _: self._restore)
        add("restorePart", "", "restore", body=lambda n: self._part("backup", 1 + n, 0))
        erasures = [(f"erased-{n}", 0) for n in range(1_000)]
        add("repeatErasures", "", "restore", body=rows((0, "backup", erasures)))
        actor = Actor("i" * 64, "n" * 128, "p" * 127 + ":", "r" * 128)
        events = [AuditEvent(n, "putPolicy", actor, target="t" * 200) for n in range(PART_EVENTS)]
        sums = [UsageRow(0, 1, "", "u" * 1_000, "a", n, "m", Counts(1)) for n in range(PART_ROWS)]
        add("restoreUsage", "", "restore", body=rows((0, sums, True)))
        add("restoreAudit", "", "restore", body=rows((0, "backup", PART_EVENTS, 0, events)))
        add("repeatSavedErasures", "", "restore", body=rows((0, "", events * 40)))
        add("cancelRestore", "", "restore")
        return cases

    def state(self, name: str) -> Iterator[Request]:
        """The requests that build a state, in order. `empty` and `restore` need a new cluster."""
        limits, numbers = self._limits, range(self._count)
        huge = {"token_budget": TOKEN_BUDGET_MAX, "policy": {"strategy": "last_n"}}
        large = (self._text(self._message_bytes, n) for n in range(ROWS_PER_READ))
        match name:
            case "tools":
                for n in numbers:
                    yield Request("putContext", {"id": f"tools-{n}"}, body=self._settings)
            case "policies":
                for n in range(self._policy_count):
                    yield Request("putPolicy", {"name": f"policy-{n}"}, body=encode(self._policy))
                for n in numbers:
                    yield Request("putPolicy", {"name": f"p-{n}"}, body=b'{"strategy": "last_n"}')
            case "open":
                half = _message(self._text(self._message_bytes // 2), id="answer", open=True)
                half["metadata"] = {"unfinished": True}
                for n in numbers:
                    yield _append(f"open-{n}", encode({"message": half}))
            case "turns":
                begin = encode({"message": _message("Hello.", id="q"), "token": "t"})
                for n in numbers:
                    yield Request("beginTurn", {"id": f"tool-{n}"}, "create=true", begin)
            case "file":
                yield _append("file", self._file_batch, "&model=claude-sonnet-4-5")
            case "many":
                for n in range(limits.page_messages_max):
                    yield _put(f"many-{n}", {"metadata": self._metadata})
            case "user":
                recall = {"when": "always", "scope": "user", "tokens": TOKENS_MAX}
                scoped = {"recall": recall}
                own = {"metadata": {"user": "ana"}, "token_budget": WINDOW_TOKENS}
                for n in range(4 * self._count):
                    yield _put(f"said-{n}", own)
                    texts = (self._text(400, 40 * n + at) + "." for at in range(40))
                    yield from self._appends(f"said-{n}", texts)
                for n in numbers:
                    yield _put(f"asking-{n}", {**own, "policy": scoped})
            case "entries":
                for n in range(1 + self._count):
                    body = encode({"text": f"Fact {n}."})
                    yield Request("remember", {}, "metadata.user=ana", body)
            case "long":  # The most items. It stays a little below both triggers.
                yield _put(name, {**huge, "token_budget": WINDOW_TOKENS})
                size = WINDOW_TOKENS * 4 // self._items
                texts = (self._text(size, n) for n in range(self._items - 99))
                yield from self._appends(name, texts, has_tools=True)
            case "wide":  # The most bytes.
                yield _put(name, huge)
                yield from self._appends(name, (next(large) for _ in range(self._wide_count)))
            case "deep":  # A history of the largest messages.
                yield _put(name, {**huge, "token_budget": WINDOW_TOKENS})
                yield from self._appends(name, large)
            case "branches":
                yield _append(name, encode({"message": _message("Hello.")}))
                answers = [{**_parts("Hello again."), "parent": 1}] * 100
                for _ in range(BRANCHES_MAX // len(answers) - 1):
                    yield _append(name, encode({"messages": answers}))
            case "forks":
                for n in numbers:
                    yield Request("forkContext", {"id": "long"}, body=encode({"id": f"fork-{n}"}))
            case "restore":
                yield Request("beginRestore", body=self._restore)

    def _appends(
        self, context_id: str, texts: Iterator[str], *, has_tools: bool = False
    ) -> Iterator[Request]:
        """The texts in the largest batches, as messages with the ids m1, m2, …"""
        batch, size = list[object](), 0
        for seq, text in enumerate(texts, 1):
            size += len(text) + SLACK_BYTES // 8
            if size > self._limits.batch_bytes_max or len(batch) == self._limits.batch_messages_max:
                yield _append(context_id, encode({"messages": batch}))
                batch, size = [], len(text)
            batch.append({**_turn_message(seq, text, has_tools=has_tools), "id": f"m{seq}"})
        yield _append(context_id, encode({"messages": batch}))

    def _text(self, size: int, number: int = 0) -> str:
        start = number * 997 % (len(self._prose) - size)
        return self._prose[start : start + size]

    @cached_property
    def _prose(self) -> str:
        return " ".join(random.Random(1).choices(WORDS, k=self._limits.message_bytes_max // 2))

    @cached_property
    def _metadata(self) -> dict[str, str]:
        return {f"field{n}": WORDS[0] * 30 for n in range(self._limits.metadata_bytes_max // 110)}

    @cached_property
    def _preamble(self) -> dict[str, Any]:
        schema = {"type": "object", "properties": {"order": {"type": "string"}}}
        tools = [
            {"name": f"tool_{n}", "description": self._text(150, n), "input_schema": schema}
            for n in range(self._limits.preamble_bytes_max // 280)
        ]
        instructions = self._text(self._limits.preamble_bytes_max - SLACK_BYTES)
        return {"instructions": instructions, "tools": tools, "token_budget": WINDOW_TOKENS}

    @cached_property
    def _settings(self) -> bytes:
        return encode({**self._preamble, "metadata": self._metadata})

    @cached_property
    def _policy(self) -> dict[str, Any]:
        return {**self._preamble, "strategy": "last_n"}

    def _batch(self, count: int) -> list[dict[str, Any]]:
        """So many messages, which fill a body."""
        size = min(self._message_bytes, self._limits.batch_bytes_max // count - SLACK_BYTES // 8)
        return [_message(self._text(size, n)) for n in range(count)]

    @cached_property
    def _largest_messages(self) -> list[dict[str, Any]]:
        return self._batch(self._limits.batch_bytes_max // self._limits.message_bytes_max)

    @cached_property
    def _large_batch(self) -> bytes:
        return encode({"messages": self._largest_messages})

    @cached_property
    def _replacement(self) -> bytes:
        return encode({"replacement": self._largest_messages})

    @cached_property
    def _full_batch(self) -> bytes:
        return encode({"messages": self._batch(self._limits.batch_messages_max)})

    @cached_property
    def _parts_batch(self) -> bytes:
        limits = self._limits
        message = _parts(*(WORDS[n % len(WORDS)] for n in range(limits.parts_max)))
        count = min(
            limits.batch_messages_max,
            limits.batch_bytes_max // (len(encode(message)) + 2),
            BATCH_PARTS_MAX // limits.parts_max,
        )
        return encode({"messages": [message] * count})

    def _results(self, form: str, _: int) -> bytes:
        """A save of a UI message whose results are as large as files may be."""
        if self._last_results[0] == form:
            return self._last_results[1]
        size = self._limits.file_bytes_max - SLACK_BYTES
        count = self._limits.parts_max if form == "many" else 1
        outputs = [self._result(form, size // count, n) for n in range(count)]
        call = {"type": "tool-read", "state": "output-available", "input": {}}
        parts = [{**call, "toolCallId": f"c{n}", "output": at} for n, at in enumerate(outputs)]
        body = encode({"messages": [{"role": "assistant", "parts": parts}], "open": True})
        self._last_results = form, body
        return body

    def _result(self, form: str, size: int, number: int) -> object:
        """Decoded, a text with an emoji takes four times its size, and numbers take more."""
        if form == "numbers":
            return msgspec.Raw(b"[%b0]" % (b"0.5," * (size // 4 - 1)))
        if form == "base64":
            return b64(random.Random(1).randbytes(size // 4 * 3))
        line = f"😀 {self._text(90, number)}\n"
        return line * (size // len(line.encode()))

    @cached_property
    def _picture(self) -> bytes:
        """A PNG of gray noise, as large as a file may be."""

        def chunk(kind: bytes, data: bytes) -> bytes:
            return struct.pack(">I", len(data)) + kind + data + zlib.crc32(kind + data).to_bytes(4)

        width, noise = 4_095, random.Random(1).randbytes
        height = self._limits.file_bytes_max * 999 // 1000 // (width + 1)
        pixels = zlib.compress(b"".join([b"\0" + noise(width) for _ in range(height)]), 0)
        header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0))
        return b"\x89PNG\r\n\x1a\n" + header + chunk(b"IDAT", pixels) + chunk(b"IEND", b"")

    @cached_property
    def _file_batch(self) -> bytes:
        url = {"url": f"data:image/png;base64,{b64(self._picture)}"}
        picture = {"role": "user", "content": [{"type": "image_url", "image_url": url}]}
        return encode({"messages": [*self._largest_messages, picture]})

    @cached_property
    def _restore(self) -> bytes:
        """Begins a restore with the most policies of the largest size."""
        preamble = Preamble(encode(self._preamble["instructions"]), encode(self._preamble["tools"]))
        policies = [
            PolicyRecord(
                f"old-{n}", 1, "last_n", b"{}", None, None, None, None, False, 1, 1, False, preamble
            )
            for n in range(self._policy_count)
        ]
        return msgspec.msgpack.encode(("backup", policies, True))

    def _part(self, name: str, number: int, shard: int | None) -> bytes:
        """The body with a part of a load: of a shard, or else of one context."""
        part = LoadPart(name, min(number, 1), [self._rows])
        return msgspec.msgpack.encode((part, None) if shard is None else (shard, part))

    @cached_property
    def _rows(self) -> RowBatch:
        message = NewMessage("user", _parts(self._text(self._message_bytes))["parts"])
        (one,) = prepare_all([message], "o200k_base", False)
        info = encode_info(Info(one.role, one.tokens, one.parts, 1, False))
        body = b'{"seq":%d,%b,"inserted_at":"2026-01-01T00:00:00.000Z"}'
        seqs = range(1, 2 + PART_MESSAGES_BYTES_MAX // self._limits.message_bytes_max)
        return RowBatch(1, [pack(body % (seq, one.fields), info) for seq in seqs])


def _message(text: str, role: str = "user", **more: object) -> dict[str, Any]:
    return {"role": role, "content": text, **more}


def _turn_message(seq: int, text: str, *, has_tools: bool) -> dict[str, Any]:
    """Turns are a question and its answer. With tools, a call and its result are in between."""
    call_id = f"call_{seq // 4}"
    if has_tools and seq % 4 == 2:
        call = {"id": call_id, "type": "function", "function": {"name": "look", "arguments": "{}"}}
        return _message(text, "assistant", tool_calls=[call])
    if has_tools and seq % 4 == 3:
        return _message(text, "tool", tool_call_id=call_id)
    return _message(text, ("assistant", "user")[seq % 2])


def _parts(*texts: str) -> dict[str, Any]:
    return {"role": "user", "parts": [{"type": "text", "text": text} for text in texts]}


def _put(context_id: str, body: object) -> Request:
    return Request("putContext", {"id": context_id}, body=encode(body))


def _append(context_id: str, body: bytes, query: str = "") -> Request:
    return Request("appendMessages", {"id": context_id}, "create=true" + query, body)
