"""The instructions and tools of a context's turns, which it keeps with its past windows.

A past window's record carries at most one prompt. The leader compresses it, so replicas only store
bytes. A prompt that resembles an earlier one takes only the difference.
"""

import msgspec


class Prompt(msgspec.Struct, frozen=True, gc=False, array_like=True):
    data: bytes
    """A `Preamble`, compressed with Zstandard."""
    base_version: int = 0
    """Names the prompt that was the dictionary, which has none itself. 0 if there was none."""


class KeptPrompt(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Says where a context has a recent prompt."""

    digest: bytes
    version: int
    """It is in the first record with a prompt from this version on. The leader cannot know the
    exact one, because a command may take several versions."""
    base_version: int = 0


class PromptChange(msgspec.Struct, frozen=True, gc=False, array_like=True):
    prompt: Prompt
    kept: tuple[KeptPrompt, ...]
    """The context's new list, which ends with this prompt."""


VERSIONS_PER_COMMAND_MAX = 3
"""A switch of the branch, the messages, and the draft."""
