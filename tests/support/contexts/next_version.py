"""Simulates the next version of Context Store for tests of upgrades, by planting a second revision
of the state machine into the current source.

The revision follows the rules in `contexts/shard/commands.py`: it adds a new command type, which is
proposed only from its feature level on. Its appends add a member to each message, so that histories
and digests show which revision applied them. Run as a program, this module is the `contextstore`
command of the next version.
"""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))

from support.contexts.planted import Mutant, plant

MEMBER = "written_as"
"""The message member that only the next version writes."""

NEXT_VERSION = Mutant(
    "a second revision of the state machine",
    "S4",
    (
        ("context_node.state.shard.commands", "NEWEST: Final = 1\n", "NEWEST: Final = 2\n"),
        (
            "context_node.state.shard.commands",
            "SINCE: Final[Mapping[type, int]] = {}\n",
            "SINCE: Final[Mapping[type, int]] = {AppendMessages2: 2}\n",
        ),
        (
            "context_node.state.shard.commands",
            "ContextCommand = (\n    AppendMessages\n",
            "class AppendMessages2(\n"
            "    AppendMessages, frozen=True, gc=False, array_like=True, tag='append/2'\n"
            "):\n"
            "    pass\n\n\n"
            "ContextCommand = (\n    AppendMessages2\n    | AppendMessages\n",
        ),
        (
            "context_node.state.apply.machine",
            "            if type(command) is AppendMessages:\n",
            "            if isinstance(command, AppendMessages):\n",
        ),
        (
            "context_node.state.apply.appends",
            "    for message in command.messages:\n        precedes = 0\n",
            "    for message in command.messages:\n"
            "        if type(command) is not AppendMessages:\n"
            "            from msgspec.structs import replace\n"
            f"            message = replace("
            f"message, fields=message.fields + b',\"{MEMBER}\":2')\n"
            "        precedes = 0\n",
        ),
        (
            "context_node.cluster.replication.replica",
            "        if self.write_error is not None:\n",
            "        from context_node.state.shard import commands\n"
            "        if type(command) is commands.AppendMessages and self.level() >= 2:\n"
            "            command = commands.AppendMessages2(*(getattr(command, name) for name in "
            "commands.AppendMessages.__struct_fields__))\n"
            "        if self.write_error is not None:\n",
        ),
    ),
)

if __name__ == "__main__":
    plant(NEXT_VERSION)
    from context_node.cli import main

    main(prog_name="contextstore")
