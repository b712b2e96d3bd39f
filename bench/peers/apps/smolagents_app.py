"""An agent of smolagents that reads notes. Arguments: the base URL, the model, and the tasks."""

import sys
from pathlib import Path

from smolagents import OpenAIModel, ToolCallingAgent, tool


def read(path: str) -> str:
    """Reads a note.

    Args:
        path: Its file.
    """
    return Path(path).read_text("utf-8")


url, name, *tasks = sys.argv[1:]
model = OpenAIModel(name, api_base=url, api_key="any")
agent = ToolCallingAgent([tool(read)], model, verbosity_level=0)
for task in tasks:
    agent.run(task, reset=False)
