"""Planted bugs of clusters with two versions. Each mutant also adds the next version."""

from support.contexts.planted import Mutant
from support.releases.next_version import NEXT_VERSION

CLUSTER_STATE = "context_node.state.shard.cluster_state"
REPLICA = "context_node.cluster.replication.replica"


def _mutant(name: str, *edits: tuple[str, str, str]) -> Mutant:
    return Mutant(name, "W5, S4", (*NEXT_VERSION.edits, *edits))


MUTANTS = (
    _mutant(
        "the feature level is raised although a member does not understand it",
        (CLUSTER_STATE, "        if behind:\n", "        if behind and command.level < 0:\n"),
    ),
    _mutant(
        "a node that does not understand the feature level is admitted again",
        (CLUSTER_STATE, "        if revision < self.level:\n", "        if revision < 0:\n"),
    ),
    _mutant(
        "a leader uses commands of its own version above the feature level",
        (
            REPLICA,
            "if (revision := command_revision(command)) > self.level():",
            "if (revision := command_revision(command)) > self.revision:",
        ),
        (
            REPLICA,
            "is commands.AppendMessages and self.level() >= ",
            "is commands.AppendMessages and self.revision >= ",
        ),
    ),
)
