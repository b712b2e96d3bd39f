"""The record of where a cluster runs, where it came from, and which clusters it replaces.

A restored cluster is a *copy* of its *original* until it *replaces* it. A copy leaves the
original's archive and backups alone. Only this record decides that, because an original that is
silent may merely be asleep.
"""

from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import Unprocessable

LINEAGE_LEVEL: Final = 7
"""The feature level from which a cluster stores its lineage."""

PREFIX_CHARACTERS_MIN: Final = 8
"""The shortest beginning of an id that names a cluster. `backup list` shows this many."""

SITE_CHARACTERS_MAX: Final = 512

Site = Annotated[str, msgspec.Meta(max_length=SITE_CHARACTERS_MAX, pattern=r"^[^\x00]*$")]

Line = Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
"""The id of a cluster, followed by the ids of the clusters that it has replaced."""


class Restored(msgspec.Struct, frozen=True):
    """Records where a restored cluster came from: the cluster that made the backup or the archive,
    and the time of the restore in Unix milliseconds."""

    cluster_id: str
    at_ms: int


class Lineage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a cluster runs, and how it is related to the clusters from which it has its data.

    - `site`: names the place where it runs. An empty site equals no other.
    - `copy_of`: the originals that it does not replace, nearest first. Each is followed by the
      clusters that it had replaced. A copy of a copy has two originals.
    - `replaces`: the clusters whose archive and backups it carries on, last added to at
      `replaced_at_ms`.
    - `is_restoring`: whether its restore is unfinished. Until then it acts as a copy.
    - `revision`: counts the changes.
    - `erasures_known_ms`: its restore has repeated the original's erasures up to this time, or was
      told to undo them. It repeats the later ones when it takes over the archive or the
      destination.
    """

    site: Site = ""
    restored: Restored | None = None
    copy_of: tuple[Line, ...] = ()
    replaces: tuple[str, ...] = ()
    replaced_at_ms: int = 0
    is_restoring: bool = False
    revision: int = 0
    erasures_known_ms: int = 0

    @property
    def is_undecided(self) -> bool:
        """Whether it was restored without this record, as by release 0.6."""
        return self.restored is not None and not self.copy_of and not self.replaces

    @property
    def originals(self) -> tuple[Line, ...]:
        """`copy_of`, or the source of a restore that has recorded nothing."""
        if self.restored is not None and self.is_undecided:
            return ((self.restored.cluster_id,),)
        return self.copy_of

    @property
    def original_ids(self) -> tuple[str, ...]:
        """The ids that a user may name to make this cluster a replacement."""
        return tuple(line[0] for line in self.originals)

    @property
    def for_backups(self) -> Restored | None:
        """The restore as a manifest names it. Its readers take it for a replacement."""
        restored = self.restored
        if restored is None or self.is_copy_of(restored.cluster_id):
            return None
        return restored

    @property
    def missed_since_ms(self) -> int:
        """The time from which its restore may have missed the original's erasures."""
        return self.erasures_known_ms or (self.restored.at_ms if self.restored else 0)

    def is_copy_of(self, cluster_id: str) -> bool:
        """Whether it is recorded as a copy of this cluster, or of one that has replaced it."""
        return any(cluster_id in line for line in self.copy_of)

    def replacing(self, named: str, at_ms: int) -> Lineage:
        """Return the lineage once the user has named an original, by its id or the beginning of it.

        Raises `Unprocessable` for any other id. This includes the predecessors of an original: a
        copied manifest may still name the cluster that the original once replaced.
        """
        for line in self.originals:
            if _is_named(line[0], named):
                return self.succeeding(line, at_ms)
        if any(_is_named(cluster_id, named) for cluster_id in self.replaces):
            return self
        for line in self.originals:
            if any(_is_named(cluster_id, named) for cluster_id in line):
                raise Unprocessable(
                    f"Cluster {named} has been replaced by cluster {line[0]}. If that one is gone"
                    " for good too, name it instead."
                )
        if not self.originals:
            raise Unprocessable(f"This cluster is not a copy, so it cannot replace {named}.")
        raise Unprocessable(
            f"This cluster is a copy of {' and '.join(self.original_ids)}, not of {named}."
        )

    def succeeding(self, line: Line, at_ms: int) -> Lineage:
        """Return the lineage once this cluster replaces the clusters of `line`."""
        related = [known for known in self.originals if not set(known).isdisjoint(line)]
        replaced = [*line, *(cluster_id for known in related for cluster_id in known)]
        return replace(
            self,
            copy_of=tuple(known for known in self.copy_of if known not in related),
            replaces=tuple(dict.fromkeys([*replaced, *self.replaces])),
            replaced_at_ms=at_ms,
        )


class SetLineage(msgspec.Struct, frozen=True, array_like=True, tag="lineage-set/1"):
    """A command that stores the cluster's lineage. It is refused unless its `revision` follows the
    stored one, so that no change is lost."""

    at_ms: int
    lineage: Lineage


def _is_named(cluster_id: str, named: str) -> bool:
    is_prefix = len(named) >= PREFIX_CHARACTERS_MIN and cluster_id.startswith(named)
    return is_prefix or cluster_id == named
