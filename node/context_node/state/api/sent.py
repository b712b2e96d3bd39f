"""What a step of an answer keeps of the request that the node has made for its model.

It names the window by its version and the prompt by its place, and copies no message. So an erasure
needs no rule for it (H8).
"""

import msgspec

from context_node.state.api.fields import Seq


class Sent(msgspec.Struct, frozen=True, gc=False, array_like=True):
    version: int
    """The window's."""
    prompt_version: int | None
    """Where the instructions and tools are kept: see `KeptPrompt`. 0 if the request had none, and
    None if they are unknown."""
    token_budget: int = 0
    """0 if the settings are unknown."""
    used_tokens: int = 0
    calibration: int = 0
    model: str = ""
    alias: str = ""
    tokenizer: str = ""
    format: str = ""
    """This and the next fields are those of the `ReadWindow`. It is empty if nobody has seen the
    read, because the shard's leader has changed during the step."""
    read_model: str | None = None
    read_family: str | None = None
    budget_tokens: int | None = None
    has_cache_marks: bool = True
    without: tuple[int, ...] = ()
    note: str = ""
    """It names no more than tools, and so needs no erasure either."""
    has_shared: bool = False
    """Whether the window quoted other contexts, which no past window does."""


encode_sent = msgspec.msgpack.Encoder().encode
decode_sent = msgspec.msgpack.Decoder(Sent).decode


class SentView(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes the step of an answer whose request a window is."""

    seq: Seq
    """The message for which the node has made this request."""
    exact: bool
    """Whether this is all that the node gave your app for the step that you have named. If not,
    `warnings` has the reason."""
    format: str | None = None
    """The format in which your app has read it."""
    changed: tuple[Seq, ...] = ()
    """The messages that were erased or have got other content since."""
