"""Copies the definitions of the history tools to both clients, which do not need the library."""

import json
from pathlib import Path

from context_windows.api import tool_definitions

CLIENTS = Path(__file__).resolve().parent.parent / "clients"
NOTICE = "`make generate` writes this file from the library's api/tool_definitions.py."


def generated_files() -> dict[Path, str]:
    """Return the content of each generated file."""
    python = f"# {NOTICE}\n" + Path(tool_definitions.__file__).read_text("utf-8")
    typescript = (
        f"// {NOTICE}\n"
        f"export const HISTORY_TOOLS = {json.dumps(tool_definitions.HISTORY_TOOLS)};\n"
        f"export const PROFILE_TOOLS = {json.dumps(tool_definitions.PROFILE_TOOLS)};\n"
    )
    return {
        CLIENTS / "python/contextstore/core/tool_definitions.py": python,
        CLIENTS / "typescript/src/tool-definitions.ts": typescript,
    }


if __name__ == "__main__":
    for path, content in generated_files().items():
        path.write_text(content, "utf-8")
