"""Bugs planted in the node's code, to show that the simulation finds such bugs."""

from simulation.mutants import (
    archive,
    clocks,
    corruption,
    growing,
    members,
    persisting,
    serving,
    snapshots,
    upgrades,
)
from support.contexts.planted import Mutant, plant

MUTANTS: tuple[Mutant, ...] = (
    *persisting.MUTANTS,
    *snapshots.MUTANTS,
    *serving.MUTANTS,
    *members.MUTANTS,
    *upgrades.MUTANTS,
    *archive.MUTANTS,
    *growing.MUTANTS,
    *corruption.MUTANTS,
    *clocks.MUTANTS,
)

__all__ = ["MUTANTS", "Mutant", "plant"]
