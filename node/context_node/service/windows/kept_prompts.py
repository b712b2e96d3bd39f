"""Compresses a context's instructions and tools for its past windows, and reads them again."""

from collections.abc import Collection

import msgspec
import zstandard

from context_node.cluster.replication.command_needs import AppliedRows
from context_node.cluster.replication.replica import Replica
from context_node.state.shard.context import Context
from context_node.state.shard.past_windows import read_rewrite
from context_node.state.shard.preamble_changes import decode_preamble, encode_preamble
from context_node.state.shard.prompts import (
    VERSIONS_PER_COMMAND_MAX,
    KeptPrompt,
    Prompt,
    PromptChange,
)
from context_windows.window.preambles import NO_PREAMBLE, Preamble

RECENT_MAX = 8
"""How many different prompts a chat can take turns with, and store each only once."""

BASES_MAX = 3
"""How many whole prompts are tried as the dictionary for a new one."""


def kept_version(context: Context, digest: bytes) -> int | None:
    """Return where a context has this prompt: 0 for an empty one, and None if it has not."""
    found = (each.version for each in context.meta.prompts if each.digest == digest)
    return next(found, None) if digest else 0


def read_prompt(replica: Replica, context: Context, version: int) -> Preamble | None:
    """Return a kept prompt, or None if a restore from the archive has lost it."""
    if not version:
        return NO_PREAMBLE
    encoded = _encoded(replica, context, version)
    return None if encoded is None else decode_preamble(encoded)


def keeping(
    replica: Replica, context: Context, preamble: Preamble, needed: Collection[bytes]
) -> PromptChange:
    """Return the change that stores a prompt with the context's next command. The digests `needed`
    stay in its list, however old they are."""
    meta = context.meta
    encoded = encode_preamble(msgspec.structs.replace(preamble, overridden=(None, None)))
    best = whole = Prompt(zstandard.compress(encoded))
    # A base has no base itself, so that a read never takes more than two records.
    bases = dict.fromkeys(each.base_version or each.version for each in reversed(meta.prompts))
    for version in [*bases][:BASES_MAX]:
        if (base := _encoded(replica, context, version)) is not None:
            data = zstandard.ZstdCompressor(dict_data=_dictionary(base)).compress(encoded)
            if len(data) < min(len(best.data), len(whole.data) // 2):
                best = Prompt(data, version)
    kept = [*meta.prompts, KeptPrompt(preamble.digest(), meta.version + 1, best.base_version)]
    older = [each for each in kept[:-RECENT_MAX] if each.digest in needed]
    return PromptChange(best, (*older, *kept[-RECENT_MAX:]))


def _encoded(replica: Replica, context: Context, version: int) -> bytes | None:
    rows = AppliedRows(replica.store, replica.machine.changes)
    records = rows.rewrites(context.ordinal, version, version + VERSIONS_PER_COMMAND_MAX - 1)
    prompt = next(filter(None, (read_rewrite(record).prompt for _, record in records)), None)
    if prompt is None:
        return None
    if not prompt.base_version:
        return zstandard.decompress(prompt.data)
    if (base := _encoded(replica, context, prompt.base_version)) is None:
        return None
    return zstandard.ZstdDecompressor(dict_data=_dictionary(base)).decompress(prompt.data)


def _dictionary(base: bytes) -> zstandard.ZstdCompressionDict:
    return zstandard.ZstdCompressionDict(base, dict_type=zstandard.DICT_TYPE_RAWCONTENT)
