"""The preamble of a window: the `instructions` and `tools` that precede the messages."""

from hashlib import blake2b

import msgspec

from context_windows.errors import BudgetTooSmallError


class Sizes(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The token counts of a window's instructions and tool definitions, for one tokenizer."""

    instructions: int = 0
    tools: int = 0
    deferred: int = 0
    """The tokens of the tools marked `defer_loading`, which a provider loads only on demand. They
    are added to `tools` if the request goes to an API without that feature."""
    deferred_in: str = ""
    """The name of the request format whose API loads the tools marked `defer_loading` only on
    demand. Empty if no tool is marked."""

    def sent_in(self, format: str) -> Sizes:
        """Return the token counts for a request in this format. Tools marked `defer_loading` are
        included if the format's API cannot load them on demand."""
        if not self.deferred or format in (self.deferred_in, "parts"):
            return self
        return Sizes(self.instructions, self.tools + self.deferred)

    @property
    def tokens(self) -> int:
        return self.instructions + self.tools


Overridden = tuple[bytes | None, bytes | None]
"""A conversation's stored (instructions, tools) as JSON, saved so that they can be restored after
one request has temporarily overridden them. An element is None if it is not overridden."""


class Preamble(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The instructions and tool definitions that precede a window's messages. Each is JSON as the
    client sent it, or empty if it is not set."""

    instructions: bytes = b""
    tools: bytes = b""
    sizes: Sizes = Sizes()
    """The token counts of the instructions and tools, with the conversation's tokenizer. Not used
    if they belong to a policy (settings shared by many conversations), which has `Policy.sizes`."""
    overridden: Overridden = (None, None)

    def __bool__(self) -> bool:
        return bool(self.instructions or self.tools)

    def digest(self) -> bytes:
        """Return a hash of the instructions and tools, or no bytes if neither is set."""
        if not self:
            return b""
        return blake2b(b"%b\n%b" % (self.instructions, self.tools), digest_size=16).digest()

    def with_settings(
        self, instructions: bytes | None, tools: bytes | None, *, is_override: bool
    ) -> Preamble:
        """Return a copy with new instructions and tools, whose tokens are not counted yet.

        With `is_override`, the new values are temporary, and the conversation's permanent values
        are saved in `overridden`. An argument that is None selects the permanent value.
        """
        values, overridden = list[bytes](), list[bytes | None]()
        present = self.instructions, self.tools
        for value, saved, given in zip(
            present, self.overridden, (instructions, tools), strict=True
        ):
            kept = value if saved is None else saved
            values.append(kept if given is None else given)
            overridden.append(kept if is_override and kept != values[-1] else None)
        return Preamble(values[0], values[1], overridden=(overridden[0], overridden[1]))

    def over(self, policy: Preamble) -> Preamble:
        """Return these instructions and tools, using the values in `policy` as defaults for
        whichever is not set."""
        instructions = self if self.instructions else policy
        tools = self if self.tools else policy
        sizes = msgspec.structs.replace(tools.sizes, instructions=instructions.sizes.instructions)
        return Preamble(instructions.instructions, tools.tools, sizes)


NO_PREAMBLE = Preamble()


def check_room(sizes: Sizes, token_budget: int, advice: str = "") -> None:
    """Raise `BudgetTooSmallError` if the instructions and tools leave no tokens for messages.
    `advice` ends the error's message."""
    if sizes.tokens >= token_budget:
        raise BudgetTooSmallError(
            f"The instructions ({sizes.instructions} tokens) and tools ({sizes.tools} tokens) leave"
            f" no room for messages in a budget of {token_budget}; shorten them or raise"
            f" the budget. {advice}".rstrip(),
            field="instructions" if sizes.instructions > sizes.tools else "tools",
            tokens=sizes.tokens,
            token_budget=token_budget,
        )
