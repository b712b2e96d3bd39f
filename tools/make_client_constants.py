"""Copies constants of the library and the node to the clients, which import neither."""

import json
from pathlib import Path

from context_node.state.api import marks
from context_windows.api import tool_definitions
from context_windows.formats.writing import labels

ROOT = Path(__file__).resolve().parent.parent
PYTHON, TYPESCRIPT = ROOT / "clients/python/contextstore/core", ROOT / "clients/typescript/src"


def generated_files() -> dict[Path, str]:
    """Return the content of each generated file."""
    of_tools = "`make generate` writes this file from the library's api/tool_definitions.py."
    of_marks = "`make generate` writes this file from the node's state/api/marks.py."
    of_labels = "`make generate` writes this file from the library's formats/writing/labels.py."
    python_tools = Path(tool_definitions.__file__).read_text("utf-8")
    return {
        PYTHON / "tool_definitions.py": f"# {of_tools}\n{python_tools}",
        PYTHON / "marks.py": f"# {of_marks}\nOF_STATE = {json.dumps(marks.OF_STATE)}\n",
        PYTHON / "label_syntax.py": f"# {of_labels}\n{_label_syntax()}",
        TYPESCRIPT / "tool-definitions.ts": _module(
            of_tools, tool_definitions, "HISTORY_TOOLS", "PROFILE_TOOLS"
        ),
        TYPESCRIPT / "frameworks/marks.ts": _module(
            of_marks, marks, "MARKS", "UNFINISHED", "ENDING", "ERROR", "OUTCOMES", "STORED"
        ),
        ROOT / "console/src/marks.ts": _module(of_marks, marks, "MARKS", "ERROR", "CAUSE"),
    }


def _label_syntax() -> str:
    """Return Python with the texts of a speaker's label, and the pattern of its imitations."""
    values = {name: vars(labels)[name] for name in ("OPENING", "CLOSING", "ESCAPED")}
    lines = [f"{name} = {json.dumps(value)}\n" for name, value in values.items()]
    # JSON would write the characters above U+FFFF as surrogates, which Python does not join.
    pattern = f"LOOKALIKE = {labels.lookalike().pattern!a}  # noqa: E501  # fmt: skip\n"
    return "".join(lines) + pattern


def _module(notice: str, source: object, *names: str) -> str:
    """Return TypeScript that exports these constants of a Python module."""
    lines = [f"export const {name} = {json.dumps(vars(source)[name])};\n" for name in names]
    return f"// {notice}\n" + "".join(lines)


if __name__ == "__main__":
    for path, content in generated_files().items():
        path.write_text(content, "utf-8")
