"""Keeps track of who pays for a request's turn, and of whether its limits have let it pass."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from context_node.service.accounts.gate import LimitGate, new_permit_id
from context_node.state.api.accounts import Bill, Terms


@dataclass(slots=True)
class Billing:
    """Belongs to one request that names an account or limits. Call `close` at its end."""

    gate: LimitGate
    terms: Terms
    bill: Bill | None = None
    """Set once the sender is known."""
    counted: Bill | None = None
    """Set while the next entry is to count an answer."""
    _permits: list[tuple[Bill, str]] = field(default_factory=list)
    _is_admitted: bool = False

    def name_sender(self, user: str) -> Bill:
        bill = Bill(self.terms.tenant, self.terms.account, user)
        self._is_admitted &= bill == self.bill
        self.bill = bill
        return bill

    async def admit_answer(self, user: str) -> None:
        """Raise `LimitReached` unless the user may have another answer."""
        bill = self.name_sender(user)
        if self.terms.limits and not self._is_admitted:
            self.close()  # The question must not wait for its own permit.
            self._permits.append((bill, permit_id := new_permit_id()))
            await self.gate.admit(bill, self.terms, permit_id)
            self._is_admitted = True

    async def admit_call(self, user: str) -> None:
        """Raise `LimitReached` unless the user has tokens left for an answer that is counted."""
        await self.gate.admit(self.name_sender(user), self.terms, None)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Let the one entry of the block count an answer."""
        self.counted = self.bill
        try:
            yield
        finally:
            self.counted = None

    def close(self) -> None:
        """Give the permit back. The sums have the answer by now, if they ever will."""
        while self._permits:
            bill, permit_id = self._permits.pop()
            self.gate.give_back(bill, self.terms, permit_id)
