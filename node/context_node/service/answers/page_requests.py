"""Tells what a request of the AI SDK's `useChat` means: a question, an edit, a retry, an approval.

`useChat` sends an edit under the id of the old question, but an id names one stored message. So
each later version is stored as `ID~edit~SEQ`, and a page may know it by the id of any version.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers import browser, marks
from context_node.service.answers.stored_answers import Stored, StoredAnswers
from context_node.service.answers.turn_log import TurnLog
from context_node.service.lookups import EDIT, seq_named_by, shown_id
from context_node.state.api.answers import TURN, UNFINISHED
from context_node.state.api.errors import InvalidRequest, TooLarge
from context_node.state.api.turns import Begin, PageRequest
from context_node.state.apply.checks import check_active, conflict
from context_windows.messages.file_fields import stub_in
from context_windows.messages.parts import encode_json
from context_windows.preparation.new_messages import NewMessage, Part

UNKNOWN_MAX = 20
"""How many of a page's last messages may be missing from the store, after failed requests."""


@dataclass(frozen=True, slots=True)
class _Versions:
    named: Stored
    """The message with the id that the page has given."""
    active: Stored | None
    """The version of it that the active branch has."""


@dataclass(frozen=True, slots=True)
class PageRequests:
    """Rewrites a page's request as an ordinary one. Hold the context's lock."""

    log: TurnLog
    history: StoredAnswers
    request: Begin
    page: PageRequest

    async def resolve(self) -> Begin:
        """Raises `InvalidRequest` and `VersionConflict`, with a text for the page's user."""
        ref = self.history.ref
        if self.page.answer is not None:
            return await self._continue(self.page.answer)
        if not (ref.exists and (self.page.action != "ask" or self.page.path is not None)):
            return self.request
        await ref.replica.read_barrier()
        check_active(ref.context)
        (question,) = self.request.append.messages
        if (versions := await self._versions(str(question.id))) is not None:
            return await self._ask_again(question, versions)
        return await self._after_path(self.page.path)

    async def _ask_again(self, question: NewMessage, versions: _Versions) -> Begin:
        ref, named, active = self.history.ref, versions.named, versions.active
        if named["role"] != "user":
            raise InvalidRequest("Only a user's message can be edited.", field=browser.FIELD)
        if active is not None and _is_same(active, question):
            is_repeated_edit = active != named and await self._is_newest(active)
            if self.page.action != "edit" or is_repeated_edit:
                return await self._stored(active)
        elif self.page.action != "edit":
            if _is_same(named, question):
                await self._show(named)
                return await self._stored(named)
            # The page still has the erased words. Only an edit may store them again.
            if named.get("erased") or (active or {}).get("erased"):
                raise conflict(ref.context, "This question was erased. Load the messages again.")
        edited = replace(question, id=f"{shown_id(str(question.id))}{EDIT}{ref.meta.last_seq + 1}")
        append = replace(self.request.append, messages=[edited], replaces=named["seq"])
        return replace(self.request, append=append)

    async def _is_newest(self, question: Stored) -> bool:
        turn = self.history.ref.newest
        return turn is not None and question["seq"] in (turn.last.seq, turn.tip_seq)

    async def _show(self, question: Stored) -> None:
        """Make the branch of a question the active one, as it is on the page."""
        ref = self.history.ref
        self._check_visible(question)
        if ref.state in ("running", "paused"):
            await self.log.interrupt(ref, "stopped")
        if ref.newest and ref.turn.waiting:
            await self.log.drop_waiting(ref, "stopped")
        await self.log.switch(ref, ref.meta.tree.newest_leaf(question["seq"], ref.meta.last_seq))

    async def _stored(self, question: Stored) -> Begin:
        """Name a stored question. `regenerate` is also a page's button for a retry, which must keep
        the steps that have finished."""
        request = self._naming(question["seq"])
        if self.page.action != "regenerate":
            return request
        self._check_visible(question)
        answer = await self.history.answer(question, question["seq"])
        if answer.ending in ("failed", "abandoned"):
            return request
        # A page learns of its server's death before the node does, and a user may click twice.
        is_running = answer.ending is None and self.history.ref.state == "running"
        if is_running and answer.has_calls and not self.page.names_message:
            return request
        return replace(request, regenerate=request.token)

    def _naming(self, seq: int) -> Begin:
        return replace(self.request, append=replace(self.request.append, messages=()), question=seq)

    def _check_visible(self, message: Stored) -> None:
        ref = self.history.ref
        if self.page.action == "regenerate" and ref.is_hidden(message["seq"]):
            raise conflict(ref.context, "This question is hidden from the model. Show it first.")

    async def _after_path(self, path: Sequence[str] | None) -> Begin:
        """Place a new question after the last stored message among those that its page shows."""
        if path is None:
            return self.request
        ref, append, after_seq = self.history.ref, self.request.append, 0
        for id in path[::-1][:UNKNOWN_MAX]:
            if (versions := await self._versions(id)) is None:
                continue
            if versions.active is None:
                end_seq = await self.history.end_of(versions.named)
                return replace(self.request, append=replace(append, parent=end_seq))
            after_seq = await self.history.end_of(versions.active)
            break
        if len(path) > UNKNOWN_MAX and not after_seq:
            raise conflict(ref.context, "These messages are not stored. Load them again.")
        # Instructions that the server has added stay.
        said = await self.history.first_said_after(after_seq)
        return replace(self.request, append=replace(append, replaces=said))

    async def _versions(self, id: str) -> _Versions | None:
        ref = self.history.ref
        if not (seq := self._seq_of(id)):
            return None
        named = await self.history.message(seq)
        active = named
        if seq not in ref.meta.branch:
            if not (later := ref.meta.branch.after(seq - 1, 1)):
                return _Versions(named, None)
            active = await self.history.message(later[0][0])
        is_version = shown_id(marks.id_of(active)) == shown_id(marks.id_of(named))
        return _Versions(named, active if is_version else None)

    def _seq_of(self, id: str) -> int:
        """Return the message that a page knows by this id, or 0."""
        ref = self.history.ref
        if (row := id_rows(ref.context, [id], ref.replica.store).get(id)) is not None:
            return row.seq
        seq = seq_named_by(id)
        return seq if seq <= ref.meta.last_seq else 0

    async def _continue(self, sent: NewMessage) -> Begin:
        """Go on with the newest answer, with the approvals and results that the page has added."""
        ref = self.history.ref
        await ref.replica.read_barrier()
        seq = self._seq_of(str(sent.id)) if ref.exists else 0
        first = await self.history.message(seq) if seq and seq in ref.meta.branch else None
        last_seq = await self._end_of_newest(first) if first else 0
        if not last_seq:
            text = "Only the newest answer can go on. Load the messages again."
            raise InvalidRequest(text, field=browser.FIELD)
        if ref.is_hidden(last_seq):
            raise conflict(ref.context, "This answer is hidden from the model. Show it first.")

        only_follow = replace(self._naming(last_seq), answer=None, retry=False)
        stored = ref.open_message(last_seq)
        if ref.newest and ref.turn.calls:
            decisions = browser.decisions_in(sent.parts, ref.turn.awaited_calls)
            return replace(only_follow, decisions=decisions)
        if stored is None or UNFINISHED in stored["metadata"]:
            return only_follow
        parts = browser.continued(stored["parts"], sent.parts, self.page)
        if parts == stored["parts"] and not browser.asks_next_step(parts, sent.parts):
            return only_follow
        return replace(only_follow, answer=self._with_parts(marks.as_new(stored), parts, sent))

    def _with_parts(self, old: NewMessage, parts: list[Part], sent: NewMessage) -> NewMessage:
        """Return the next form of a message, some of whose parts come from `sent`."""
        json = encode_json(parts)
        if len(json) > self.page.bytes_max:
            text = f"With these results, the step would have more than {self.page.bytes_max} bytes."
            raise TooLarge(text, field=browser.FIELD)
        if old.file_key and sent.file_key:  # A message has one key for all its files.
            parts = msgspec.json.decode(json.replace(sent.file_key.encode(), old.file_key.encode()))
        return replace(old, parts=parts, file_key=old.file_key or sent.file_key)

    async def _end_of_newest(self, first: Stored) -> int:
        """Return the last message of the answer that begins with `first`, or 0 if a question has
        come since."""
        turn = self.history.ref.newest
        if first["role"] != "assistant":
            return 0
        if turn is not None and first["metadata"].get(TURN) == turn.first.id:
            return turn.last_seq if turn.last_seq in self.history.ref.meta.branch else 0
        end_seq = await self.history.end_of(first)
        return 0 if await self.history.first_said_after(end_seq) else end_seq


def _is_same(stored: Stored, question: NewMessage) -> bool:
    """Whether both have the same text, files and data."""
    return [*map(_content, stored["parts"])] == [*map(_content, question.parts)]


def _content(part: Part) -> object:
    url = part.get("url")
    stub = stub_in(url) if isinstance(url, str) else None
    return part.get("text"), stub.digest if stub else url, part.get("data")
