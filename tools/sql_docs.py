"""Generates the page docs/reference/sql.md from the comments on the archive's views.

`make generate` runs this script.
"""

import sys
from pathlib import Path

from context_node.jobs.archive.view_comments import VIEWS

INTRODUCTION = """# SQL views

<!-- Generated from jobs/archive/view_comments.py by `make generate`; do not edit. -->

The [archive](../operating/archive.md) has these views in its schema, which is `contextstore` by
default. They look the same whichever SDK wrote a chat. A later release may add a column, but does
not remove or rename one. In psql, `\\dv+` and `\\d+ VIEW` show the same descriptions.

[Reports in SQL](../operating/archive.md#reports-in-sql) has example queries, and says what the
archive lacks. Other pages explain [branches](../api/contexts.md#branches),
[forks](../api/contexts.md#forks), [the parts of a message](../api/messages.md#parts),
[endings](../api/turns.md#endings), [ratings](../using/users.md#ratings),
[usage](../api/messages.md#usage) and [accounts](../api/accounts.md).
"""


def documentation() -> str:
    """The page: a section for each view, with a table of its columns."""
    lines = [INTRODUCTION]
    for view in VIEWS:
        lines += [f"## {view.name}", "", view.meaning, "", "| column | meaning |", "| --- | --- |"]
        lines += [f"| `{column}` | {meaning} |" for column, meaning in view.columns.items()]
        lines.append("")
    return "\n".join(lines)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(documentation(), encoding="utf-8")
