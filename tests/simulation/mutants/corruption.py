"""Planted bugs in the detection and the repair of damaged files."""

from support.contexts.planted import Mutant

MARK = "context_node.storage.sqlite"
LOG_FILE = "context_node.storage.log.log_file"
PLANNER = "context_node.control.placement.planner"

MUTANTS = (
    Mutant(
        "a damaged WAL is taken for a torn one",
        "P14",
        ((MARK, "if found < self._commits:", "if False:"),),
    ),
    Mutant(
        "the mark counts a commit before it is durable",
        "P14",
        (
            (LOG_FILE, "            self.mark.advance()\n", "            pass\n"),
            (
                LOG_FILE,
                "        return self._wal\n",
                "        self.mark.advance()\n        return self._wal\n",
            ),
        ),
    ),
    Mutant(
        "a broken voter is never replaced",
        "H7",
        ((PLANNER, "if healthy and self._has_majority(others):", "if False:"),),
    ),
)
