"""The preamble of a window: its `instructions` and `tools`, which a model reads first."""

from hashlib import blake2b

import msgspec

from context_windows.errors import BudgetTooSmallError


class Sizes(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What the two settings cost with one tokenizer, in tokens."""

    instructions: int = 0
    tools: int = 0
    deferred: int = 0
    """What the tools cost more in a format that cannot defer their loading."""
    deferred_in: str = ""
    """The format that can."""

    def sent_in(self, format: str) -> "Sizes":
        """The sizes in a request of this format."""
        if not self.deferred or format in (self.deferred_in, "parts"):
            return self
        return Sizes(self.instructions, self.tools + self.deferred)

    @property
    def tokens(self) -> int:
        return self.instructions + self.tools


Overridden = tuple[bytes | None, bytes | None]
"""A context's own instructions and tools, each while a call has put another value in force."""


class Preamble(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Both settings as JSON, as the client gave them. No bytes: the setting is absent."""

    instructions: bytes = b""
    tools: bytes = b""
    sizes: Sizes = Sizes()
    """By the context's tokenizer. A policy has its own in `Policy.sizes`."""
    overridden: Overridden = (None, None)

    def __bool__(self) -> bool:
        return bool(self.instructions or self.tools)

    def digest(self) -> bytes:
        """A hash of the settings, without their sizes. Empty if there are none."""
        if not self:
            return b""
        return blake2b(b"%b\n%b" % (self.instructions, self.tools), digest_size=16).digest()

    def with_settings(
        self, instructions: bytes | None, tools: bytes | None, *, is_override: bool
    ) -> "Preamble":
        """The preamble after a request, without sizes. A setting that it omits has the context's
        own value. An override remembers the own values that it replaces."""
        values, overridden = list[bytes](), list[bytes | None]()
        present = self.instructions, self.tools
        for value, saved, given in zip(
            present, self.overridden, (instructions, tools), strict=True
        ):
            kept = value if saved is None else saved
            values.append(kept if given is None else given)
            overridden.append(kept if is_override and kept != values[-1] else None)
        return Preamble(values[0], values[1], overridden=(overridden[0], overridden[1]))

    def over(self, policy: "Preamble") -> "Preamble":
        """These settings, and those of the policy where they are absent."""
        instructions = self if self.instructions else policy
        tools = self if self.tools else policy
        sizes = msgspec.structs.replace(tools.sizes, instructions=instructions.sizes.instructions)
        return Preamble(instructions.instructions, tools.tools, sizes)


NO_PREAMBLE = Preamble()


def check_room(sizes: Sizes, token_budget: int) -> None:
    """Raises `BudgetTooSmallError` if a preamble leaves no room for messages."""
    if sizes.tokens >= token_budget:
        raise BudgetTooSmallError(
            f"The instructions ({sizes.instructions} tokens) and tools ({sizes.tools} tokens) leave"
            f" no room for messages in a budget of {token_budget}; shorten them or raise"
            " the budget.",
            field="instructions" if sizes.instructions > sizes.tools else "tools",
            tokens=sizes.tokens,
            token_budget=token_budget,
        )
