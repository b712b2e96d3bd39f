"""The *marks* of a message: the fields of its metadata that the node writes about its turn.

This is their only list. `make generate` copies it to the clients and the console.
"""

from collections.abc import Mapping
from typing import Any, Final, Literal, get_args

import msgspec

from context_node.state.api.answers import Ending
from context_windows.messages.audience import WITHDRAWN

TURN: Final = "turn"
"""The id of the first question that a message answers."""
JOINED: Final = "joined"
"""The id of the last question that it answers, if there are several."""
REGENERATE: Final = "regenerate"
"""The caller's name for a regenerated answer."""
UNFINISHED: Final = "unfinished"
ENDING: Final = "ending"
LEASE: Final = "lease"
"""In an open message of a turn: its writer's token."""
OUTCOMES: Final = "outcomes"
"""By call id, the `Outcome` of each result that the node has written itself. The text of a result
cannot tell this, because a tool may return any text."""
ERROR: Final = "error"
"""Tells a page's user why an answer has failed."""
CAUSE: Final = "error_cause"
"""Tells whoever runs the app why an answer has failed. No page gets it."""
REFUSED: Final = "refused"
"""Why a provider has refused the answer's request, if its own messages may be the cause: `filter`,
`file`, `bytes` or `unknown`."""
LEFT_OUT: Final = "left_out"
"""Has the `seqs` of the earlier messages that the answer's model did not get after a refusal, and
the size of the first window that was refused with them, as `refused_tokens`."""
KEPT: Final = "kept"
"""True in the messages that tell the model what a withdrawn answer has done."""
ESTIMATED: Final = "usage_estimated"
"""True if the message's `usage` is an estimate, because the provider's report has not come."""

OF_TURN: Final = TURN, JOINED, REGENERATE
"""The marks that all messages of one answer share."""
OF_STATE: Final = UNFINISHED, ENDING, LEASE
"""The marks that say how far a message is."""
MARKS: Final = (
    *OF_TURN, *OF_STATE, OUTCOMES, ERROR, CAUSE, REFUSED, LEFT_OUT, KEPT, ESTIMATED, WITHDRAWN
)  # fmt: skip

STEP_OF: Final = "step_of"
"""The field of a message, beside its metadata, that records the marks `OF_TURN`. Only a message
from before release 0.7 is known by its metadata, which an app can change and an erasure removes."""

STORED: Final = "stored"
"""The metadata field that tells a page where a message is in the history. It is never stored."""

Outcome = Literal["unknown", "cancelled", "denied", "rejected"]
"""Why the node has written a call's result itself.

- `unknown`: the call was handed out, but no result came back.
- `cancelled`: its turn ended before it was handed out. A retry of the turn may still run it.
- `denied`: a person has refused it.
- `rejected`: the model's response was cut or has failed, or the arguments are no JSON.
"""

AnswerKey = tuple[str, str, str]
"""The marks `turn`, `joined` and `regenerate`."""

_ENDINGS: Final = get_args(Ending)


class Marks(msgspec.Struct, frozen=True, gc=False):
    """What a message's metadata says about its turn. An app may store anything under these names in
    a plain append, so a value of another type counts as missing."""

    turn: str | None
    joined: str | None
    regenerate: str | None
    is_unfinished: bool
    ending: Ending | None
    lease: str | None
    outcomes: Mapping[str, Outcome]

    @classmethod
    def of_message(cls, stored: Mapping[str, Any]) -> Marks:
        """Return the marks of a decoded message."""
        step_of = stored.get(STEP_OF, {})
        return cls.of(stored["metadata"], None if step_of.get(KEPT) else step_of)

    @classmethod
    def of(cls, metadata: Mapping[str, Any], step_of: Mapping[str, Any] | None = None) -> Marks:
        ending, outcomes, named = metadata.get(ENDING), metadata.get(OUTCOMES), step_of or metadata
        return cls(
            turn=_text(named.get(TURN)),
            joined=_text(named.get(JOINED)),
            regenerate=_text(named.get(REGENERATE)),
            is_unfinished=metadata.get(UNFINISHED) is True,
            ending=ending if ending in _ENDINGS else None,
            lease=_text(metadata.get(LEASE)),
            outcomes=outcomes if type(outcomes) is dict else {},
        )

    @property
    def key(self) -> AnswerKey | None:
        """The answer that the message belongs to, if a turn has written it."""
        if self.turn is None:
            return None
        return self.turn, self.joined or "", self.regenerate or ""

    @property
    def of_turn(self) -> dict[str, Any]:
        """The marks that tie the message to its turn, by their names."""
        named = zip(OF_TURN, (self.turn, self.joined, self.regenerate), strict=True)
        return {name: value for name, value in named if value is not None}

    @property
    def question_id(self) -> str | None:
        """The newest question that the message answers."""
        return self.turn if self.joined is None else self.joined

    @property
    def is_broken(self) -> bool:
        """Whether the message has an ending that a retry may replace."""
        return self.ending in ("failed", "abandoned", "step_limit")

    def is_left_open_for(self, token: str) -> bool:
        """Whether the end of a turn has left the message open for what its writer still has."""
        return self.lease == token and not self.is_unfinished

    def calls_with(self, outcome: Outcome) -> list[str]:
        """Return the ids of the calls that have this outcome."""
        return [id for id, found in self.outcomes.items() if found == outcome]


def _text(value: object) -> str | None:
    return value if type(value) is str else None
