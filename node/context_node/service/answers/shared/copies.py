"""Makes every copy of a message that a turn stores in the same context."""

from dataclasses import dataclass, field
from itertools import count

from msgspec.structs import replace

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers.content.marks import without_estimate
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.state.shard.origins import COPY
from context_windows.preparation.new_messages import NewMessage


@dataclass(frozen=True, slots=True)
class Copier:
    """Makes the copies for one append."""

    ref: ContextRef
    _taken: set[str] = field(default_factory=set)

    def copy(self, stored: Stored, id: str | None = None) -> NewMessage:
        """Return a copy that names its origin, and keeps its pin, hiding, audience and files.
        Unless it is given an id, it gets the next that is free."""
        return replace(
            without_estimate(stored.as_new()),
            id=id or self.next_id(stored.name),
            # A fork may lack the copies in between, so each names the first.
            copy_of=stored.fields.get("copy_of", stored.seq),
            pinned=self.ref.is_pinned(stored.seq),
            hidden=self.ref.is_hidden(stored.seq),
        )

    def next_id(self, name: str) -> str:
        """Return `ID~copy~1`, `ID~copy~2` or a later one, given the id of a message or its copy."""
        context, store = self.ref.context, self.ref.replica.store
        ids = (f"{name.partition(COPY)[0]}{COPY}{number}" for number in count(1))
        id = next(id for id in ids if id not in self._taken and not id_rows(context, [id], store))
        self._taken.add(id)
        return id
