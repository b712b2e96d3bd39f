"""Records which clusters use a backup destination, and keeps a copy out of its original's.

Each cluster stores its `Lineage` as `clusters/ID.json` whenever it saves its erasures. That is
newer than any manifest, so it also gives a site to the backups of a release that recorded none.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from context_node.control.health.copies import how_to_replace
from context_node.jobs.backup.catalog import list_entries
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupRefused
from context_node.state.shard.lineage import Lineage

FOLDER: Final = "clusters"


class NotOwnDestination(BackupRefused):
    """The destination belongs to this cluster's original, or to its replacement."""


async def enter(destination: Destination, cluster_id: str, lineage: Lineage) -> None:
    """Check that a cluster may write to a destination, and store its lineage there.

    Raises `NotOwnDestination` without having written anything, or another `BackupError`.
    """
    known = await read_lineages(destination)
    recorded = known.pop(cluster_id, None)
    lineage = newer(lineage, recorded)  # The data directories of a rescue may be out of date.
    if (successor := successor_of(cluster_id, lineage, known)) is not None:
        raise NotOwnDestination(
            f"Cluster {successor} has replaced this cluster in {destination.url}, so nothing was"
            " saved. Use another destination. Or, to go on with this cluster, stop the other, and"
            " run `contextstore archive reclaim`, or without an archive `contextstore cluster"
            f" replace {successor} --force`."
        )
    # A copy is checked each time, because it may have come here before its original.
    if recorded is None or lineage.copy_of:
        await _check_newcomer(destination, cluster_id, lineage, known)
    if lineage != (recorded or Lineage()) and cluster_id and not lineage.is_restoring:
        await destination.put(_path(cluster_id), msgspec.json.encode(lineage))


async def read_lineages(destination: Destination) -> dict[str, Lineage]:
    """Return the lineages that clusters have stored here, by cluster id. Raises `BackupError`."""
    found = {}
    async for file in destination.files(FOLDER):
        data = await destination.get(file.path) if file.path.endswith(".json") else None
        if data is None:
            continue
        cluster_id = file.path.partition("/")[2].removesuffix(".json")
        try:
            found[cluster_id] = msgspec.json.decode(data, type=Lineage)
        except msgspec.MsgspecError, UnicodeDecodeError:
            # A backup or a recovery must not fail for this. Its cluster writes it again.
            found[cluster_id] = Lineage()
    return found


def newer(lineage: Lineage, other: Lineage | None) -> Lineage:
    """Return the later of two lineages of one cluster, or the first if they are equally new. A site
    that only one of them has is kept."""
    if other is None:
        return lineage
    later, earlier = (other, lineage) if other.revision > lineage.revision else (lineage, other)
    return replace(later, site=later.site or earlier.site)


def successor_of(cluster_id: str, lineage: Lineage, known: Mapping[str, Lineage]) -> str | None:
    """Return the cluster that has most recently replaced this one, unless this one has replaced it
    again since."""
    successors = [
        (other.replaced_at_ms, other_id)
        for other_id, other in known.items()
        if cluster_id in other.replaces
        and not (other_id in lineage.replaces and lineage.replaced_at_ms >= other.replaced_at_ms)
    ]
    return max(successors)[1] if successors else None


async def _check_newcomer(
    destination: Destination, cluster_id: str, lineage: Lineage, known: Mapping[str, Lineage]
) -> None:
    """Raise `NotOwnDestination` if a relative that the cluster does not replace is here."""
    relatives = {*lineage.replaces, *(one for line in lineage.originals for one in line)}
    if not relatives:
        return
    entries = await list_entries(destination)
    writers = {entry.manifest.cluster_id for entry in entries if entry.manifest}
    if cluster_id in writers and not lineage.copy_of:
        return  # It was restored by an earlier release, and has used the destination since.
    replaced = () if lineage.is_restoring else lineage.replaces
    owners = {other_id for other_id, other in known.items() if relatives & {*other.replaces}}
    owners |= relatives & {*writers, *known}
    if not (owners := owners.difference(replaced)):
        return
    if lineage.is_restoring:
        raise NotOwnDestination("The restore of this cluster is not complete; finish it first.")
    owner = max(owners, key=lambda one: known.get(one, Lineage()).replaced_at_ms)
    # Its backups may be those of a predecessor, but the user must name the original itself.
    owner = next((line[0] for line in lineage.originals if owner in line), owner)
    raise NotOwnDestination(
        f"This cluster is a copy of cluster {owner}, which uses {destination.url}, so nothing was"
        " saved. Give the copy a destination of its own. "
        + how_to_replace(owner, is_forced=owner not in lineage.original_ids)
    )


def _path(cluster_id: str) -> str:
    return f"{FOLDER}/{cluster_id}.json"
