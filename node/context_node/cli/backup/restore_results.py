"""Describes the result of `contextstore backup restore`, as JSON fields and as sentences."""

from typing import Any, NamedTuple

from context_node.cli.backup.extension import Extended
from context_node.cli.backup.restorer import Restore
from context_windows.window.items import timestamp

POLICIES_NAMED_MAX = 10

ALWAYS_LATER = (
    "Read marks and opt-outs of memory are the latest ones, and the usage of accounts has the"
    " whole quarter of an hour."
)


class Description(NamedTuple):
    fields: dict[str, Any]
    sentences: list[str]


def describe_restore(
    restore: Restore, target_ms: int | None, *, undoes_erasures: bool
) -> Description:
    """Describe all but the backup itself."""
    manifest, more = restore.manifest, restore.extended
    fields: dict[str, Any] = {"source": "archive" if manifest is None else "backup"}
    sentences = []
    if more is not None:
        fields["added_contexts"], fields["extended_contexts"] = more.added, more.extended
        fields["failed_contexts"] = more.failed
    if more is not None and manifest is None:
        fields["contexts"], fields["messages"] = more.added, more.added_messages
        sentences.append(
            f"It had {more.added:,} contexts and {more.added_messages:,} messages;"
            f" {more.failed:,} contexts failed."
        )
    elif more is not None:
        sentences.append(
            f"The archive added {more.added:,} contexts and extended {more.extended:,};"
            f" {more.failed:,} failed."
        )
    if until_ms := _recovered_until_ms(restore):
        fields["recovered_until"] = timestamp(until_ms)
        sentences.append(f"Every write up to {timestamp(until_ms)} is recovered.")
    if target_ms is not None:
        fields["target_time"] = timestamp(target_ms)
    if target_ms is not None and more is not None:
        fields |= {
            "rewound_contexts": more.rewound,
            "later_contexts": more.later,
            "inexact_contexts": more.inexact,
            "inexact_policies": more.inexact_policies[:POLICIES_NAMED_MAX],
            "not_rewound": _not_rewound(more, undoes_erasures=undoes_erasures),
        }
        sentences.append(
            f"{more.rewound:,} contexts are wound back to {timestamp(target_ms)}, and"
            f" {more.later:,} later ones are left out. {fields['not_rewound']}"
        )
    return Description(fields, sentences)


def _recovered_until_ms(restore: Restore) -> int:
    manifest, more = restore.manifest, restore.extended
    if restore.was_complete or (manifest is not None and manifest.warnings):
        return 0
    if more is not None and not more.failed:
        return more.until_ms
    return 0 if manifest is None else manifest.started_at_ms


def _not_rewound(more: Extended, *, undoes_erasures: bool) -> str:
    sentences = [
        "What was erased later is back only as far as the backup has it."
        if undoes_erasures
        else "What was erased later stays erased."
    ]
    if more.inexact:
        sentences.append(
            f"In {more.inexact:,} contexts, metadata or settings were overwritten later. They have"
            " the backup's values; where it lacks a context, the metadata is left out and the"
            " settings are the latest."
        )
    if more.inexact_policies:
        sentences.append(
            f"{len(more.inexact_policies):,} policies were changed later, and have the backup's"
            " settings, or else the latest. A retention that may be a later one is now `forever`."
        )
    return " ".join([*sentences, ALWAYS_LATER])
