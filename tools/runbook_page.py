"""Renders the troubleshooting guide as the page that every node serves at `/runbook`."""

import re
import sys
from html import escape
from pathlib import Path

import markdown  # type: ignore[import-untyped]

STYLE = """
:root{color-scheme:light dark;--line:#8884;--soft:#8881}
body{font:15px/1.5 system-ui,sans-serif;margin:0 auto;max-width:62rem;padding:1rem}
h1{margin-bottom:0}h2{border-bottom:1px solid var(--line);margin-top:2.5rem}
code,pre{font-family:ui-monospace,monospace;font-size:.92em}
pre{background:var(--soft);overflow:auto;padding:.6rem}
table{border-collapse:collapse;width:100%}
td,th{border-top:1px solid var(--line);padding:.25rem .5rem;text-align:left;
  vertical-align:top}
"""

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "node/context_node/http/pages/runbook.html"
SOURCE = ROOT / "docs/operating/troubleshooting.md"

LINK_TO_ANOTHER_PAGE = re.compile(r"\[([^\]]*)\]\([^)#][^)]*\)")
"""A node does not serve the rest of the documentation, so only the text of such a link stays."""


def page() -> str:
    """The runbook as HTML."""
    text = LINK_TO_ANOTHER_PAGE.sub(r"\1", SOURCE.read_text("utf-8"))
    body = markdown.markdown(text, extensions=["tables", "fenced_code", "toc"])
    title = escape(text.partition("\n")[0].removeprefix("# "))
    return (
        f'<!doctype html><html lang="en"><head><meta charset="utf-8"><meta name="viewport"'
        f' content="width=device-width"><title>{title}</title><style>{STYLE}</style></head>'
        f"<body>\n{body}\n</body></html>\n"
    )


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    sys.exit(0)
