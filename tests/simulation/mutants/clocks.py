"""Planted bugs that let one machine's clock decide, or leave an erasure half done."""

from support.contexts.planted import Mutant

MUTANTS = (
    Mutant(
        "a node puts its own time into commands although it is outvoted",
        "S7",
        (
            (
                "context_node.cluster.nodes.clock",
                "return own_ms - _skew_ms(own_ms, others, self.logged_ms)",
                "return own_ms",
            ),
        ),
    ),
)
