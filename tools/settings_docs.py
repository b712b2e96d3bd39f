"""Generates the page docs/reference/settings.md from the table of settings.

`make generate` runs this script.
"""

import sys
from pathlib import Path

from context_node.base.config.settings import SPECS
from context_node.base.config.sources import range_text, value_text
from context_node.base.config.specs import Spec

INTRODUCTION = """# Settings

<!-- Generated from config/settings.py by `make generate`; do not edit. -->

Each setting can be a flag, an environment variable or a key in a TOML file, in this order of
precedence. For `data_dir` these are `--data-dir`, `CONTEXTSTORE_DATA_DIR`, and `data_dir = "…"` in
the file that `--config` or `CONTEXTSTORE_CONFIG` names.

- Sizes can have a unit: `64KiB`, `8MiB`.
- An invalid value prevents the start. The error names the source of the value.
- `contextstore dev` has two other defaults: `log_format` is `console`, and `drain_s` is 0.
- Secrets have no flags, because flags are visible in the process list.

"""


def documentation() -> str:
    """The page: a Markdown table for each group, in the order of the settings."""
    groups: dict[str, list[Spec]] = {}
    for row in SPECS:
        groups.setdefault(row.group, []).append(row)
    lines: list[str] = []
    for group, rows in groups.items():
        lines += [
            f"## {group}",
            "",
            "| setting | default | range | meaning |",
            "| --- | --- | --- | --- |",
        ]
        for row in rows:
            # A size shows its unit, and most names and meanings have theirs.
            unit = "" if row.unit in f"bytes {row.name} {row.reason}" else f" {row.unit}"
            cells = (
                f"`{row.name}`",
                value_text(row, row.default),
                range_text(row) + unit or "–",
                row.reason,
            )
            lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
        lines.append("")
    return INTRODUCTION + "\n".join(lines)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        Path(sys.argv[1]).write_text(documentation(), encoding="utf-8")
    else:
        sys.stdout.write(documentation())
