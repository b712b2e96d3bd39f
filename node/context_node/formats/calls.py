"""Finds the call that a result answers."""

from context_node.formats.acceptance import ANY_ID, OWN_ID, ModelRules, request_id, tool_name
from context_node.formats.seams import CrossesSeam, Seam
from context_node.formats.turns import ASSISTANT, Omissions, Turn
from context_node.messages.parts import (
    APPROVAL_REQUEST,
    CALL,
    DENIED_TEXT,
    MARKER_TEXT,
    RESULT,
    Piece,
)
from context_node.messages.shapes import NO_ID, Message, string_or_empty

MARKER_ADDED = "a marker for a missing result added"
_RENAMED = "call id changed"

_Asked = list[tuple[Piece, Turn]]
"""The calls of one id, each with its turn."""


class Calls:
    """The calls of a window so far. They get their ids for the request here."""

    def __init__(self, rules: ModelRules, seam: Seam, omitted: Omissions) -> None:
        self._seam = seam
        self._is_by_turn = rules.call_ids in (ANY_ID, OWN_ID)
        self._rules = rules
        self._omitted = omitted
        self._counts: dict[str, int] = {}
        self._by_id: dict[str, _Asked] = {}
        self._by_approval: dict[str, tuple[Piece, Turn]] = {}

    def begin_turn(self) -> None:
        """Forget which ids were used, where they only have to be unique in a turn."""
        if self._is_by_turn:
            self._counts.clear()

    def ask(self, call: Piece, turn: Turn) -> None:
        given = call.call_id
        self._by_id.setdefault(given, []).append((call, turn))
        if self._rules.is_history:
            return
        before = self._counts.get(given, 0)
        self._counts[given] = before + 1
        if not self._is_by_turn:
            before += self._seam.calls.count(given)
        call.call_id = request_id(self._rules.call_ids, given, before)
        if call.call_id != given or given == NO_ID:
            self._omitted.add_message(call.message, _RENAMED, call.position)
        # Gemini's own names may have dots and colons.
        is_geminis = call.original is not None and "parts" in call.original
        if not is_geminis and tool_name(call.name) != call.name:
            call.name = tool_name(call.name)
            self._omitted.add_message(call.message, "tool renamed", call.position)

    def add_result(self, result: Piece) -> bool:
        """Give the result to the latest call of its id that has none. True if it has found its
        call; else it stands where it came: a later one of a call that was running, and in a
        history one whose call is on another page."""
        calls = self._by_id.get(result.call_id)
        if calls is None or calls[-1][0].results:
            calls = self._with_settled(result.call_id, calls)
        if calls is None and self._rules.is_history:
            return False
        if calls is None:
            is_approval = result.call_id in self._by_approval
            if not is_approval and not self._seam.approvals.count(result.call_id):
                self._omitted.add(result, "a result whose call is not in the window")
            return True
        call, turn = calls[0] if len(calls) == 1 else _first_open(calls)
        if call.results and result.value == MARKER_TEXT:
            return True  # A person refused the call. The store waits for a result nevertheless.
        if result.value == MARKER_TEXT:
            self._omitted.add_message(call.message, MARKER_ADDED, call.position)
        elif result.call_id != call.call_id or result.call_id == NO_ID:
            self._omitted.add_message(result.message, _RENAMED, result.position)
        result.call_id, result.name = call.call_id, call.name
        if call.results:
            if _is_running(call):
                return False
            self._omitted.add(call.results[0], "a result that a later one replaces")
            turn.results = [each for each in turn.results if each is not call.results[0]]
        give(result, call, turn)
        return True

    def _with_settled(self, given: str, calls: _Asked | None) -> _Asked | None:
        """The calls that a result may answer, if the latest one behind the seam has its own."""
        seam = self._seam
        if seam.unanswered_calls.count(given):
            raise CrossesSeam
        if calls is not None or not seam.calls.count(given):
            return calls
        if given not in seam.running_calls:
            raise CrossesSeam
        call_id, name = seam.running_calls[given]
        first = Piece(RESULT, {"status": "running"}, {}, 0)
        call = Piece(CALL, {}, {}, 0, call_id=call_id, name=name, results=(first,))
        return [(call, Turn(ASSISTANT, {}, []))]

    def approve(self, approval: Piece) -> None:
        """Keep the AI SDK's question to a person, or the answer, with its call. A refusal is the
        call's result."""
        part = approval.part
        approval_id = string_or_empty(part.get("approvalId"))
        if part["type"] == APPROVAL_REQUEST:
            given = string_or_empty(part.get("toolCallId"))
            if calls := self._by_id.get(given):
                self._by_approval[approval_id] = calls[-1]
            elif self._seam.calls.count(given):
                raise CrossesSeam
        call, turn = self._by_approval.get(approval_id) or (None, None)
        if call is None or turn is None:
            if self._seam.approvals.count(approval_id):
                raise CrossesSeam
            self._omitted.add(approval, "an approval whose call is not in the window")
            return
        renamed = {"toolCallId": call.call_id} if "toolCallId" in part else {}
        call.approvals = (*call.approvals, {**part, **renamed})
        if part.get("approved") is False and not call.results:
            reason = part.get("reason") or DENIED_TEXT
            give(result_for(call, approval.message, reason, is_error=True), call, turn)

    def move_seam(self) -> None:
        """Note the calls in the seam. Those without a result must not have their marker yet."""
        if not self._by_id:
            return
        seam = self._seam
        asked = [(given, call) for given, calls in self._by_id.items() for call, _ in calls]
        seam.calls = seam.calls.plus(given for given, _ in asked)
        unanswered = (given for given, call in asked if not call.results)
        seam.unanswered_calls = seam.unanswered_calls.plus(unanswered)
        seam.approvals = seam.approvals.plus(self._by_approval)
        if seam.running_calls or any(_is_running(call) for _, call in asked):
            running = dict(seam.running_calls)
            for given, call in asked:
                running.pop(given, None)
                if _is_running(call):
                    running[given] = call.call_id, call.name
            seam.running_calls = running


def _first_open(calls: _Asked) -> tuple[Piece, Turn]:
    """The call that the next result answers. Those of one turn are answered in their order."""
    call, turn = next((each for each in reversed(calls) if not each[0].results), calls[-1])
    return next((one for one, of in calls if of is turn and not one.results), call), turn


def _is_running(call: Piece) -> bool:
    return bool(call.results) and call.results[0].part.get("status") == "running"


def give(result: Piece, call: Piece, turn: Turn) -> None:
    call.results = (result,)
    turn.results.append(result)


def result_for(call: Piece, message: Message, text: str, *, is_error: bool = False) -> Piece:
    """A result in place of a missing one."""
    part = {"type": "tool_result"}
    return Piece(RESULT, part, message, call.position, call_id=call.call_id, name=call.name,
                 value=text, is_error=is_error)  # fmt: skip
