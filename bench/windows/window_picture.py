"""Draws a conversation and its window for the model, as an SVG for the manual.

    python bench/windows/window_picture.py DATA PICTURE [--conversation 4 --budget 4000]

DATA has conversations as JSON Lines, plain or gzip: {"id", "messages"} with OpenAI chat messages.
The window comes from the node's state machine. Heights
are proportional to tokens. The same input gives the same picture.
"""

import argparse
import gzip
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import (
    NEWEST_RULES,
    AppendMessages,
    Defaults,
    PolicySpec,
    PutConfig,
)
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage, prepare_message
from context_windows.tokens import count_parts
from context_windows.window.items import MessageItem

WIDTH, MARGIN = 830, 24
TOP, COLUMN_HEIGHT = 76, 384
COLUMN_WIDTH = 132
LINE_HEIGHT, GAP = 1.3, 0.8
LEFT_X, RIGHT_X = 214, 478
LABEL_X = RIGHT_X + COLUMN_WIDTH + 14

KINDS = {
    "system": "System message",
    "user": "User",
    "assistant": "Assistant",
    "tool": "Tool call with its result",
}

STYLE = """
.card{fill:#fff}text{fill:#1f2933}.soft{fill:#5f6b7a}.line{stroke:#8a94a3;fill:none}
.system{fill:#77818f}.user{fill:#2f6fc4}.assistant{fill:#93bdeb}.tool{fill:#e3a548}
.room{fill:#93a1b3;fill-opacity:.1;stroke:#93a1b3;stroke-opacity:.5}
.out{opacity:.3}.flow{fill:#93a1b3;opacity:.2}.budget{stroke:#c2413b}.over{fill:#b23a34}
@media(prefers-color-scheme:dark){
.card{fill:#0d1117}text{fill:#e3e8ee}.soft{fill:#9aa5b3}.line{stroke:#6d7888}
.system{fill:#8a94a3}.user{fill:#4a8be0}.assistant{fill:#a9cbf1}.tool{fill:#dfa24a}
.flow{opacity:.22}.budget{stroke:#f0827b}.over{fill:#f0958f}}
"""


@dataclass(frozen=True, slots=True)
class Block:
    """A message, or a tool call with its result."""

    kind: str
    messages: int
    tokens: int
    stays: bool


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("picture", type=Path)
    parser.add_argument("--conversation", type=int, default=4, help="line in DATA, from 1")
    parser.add_argument("--budget", type=int, default=4_000, help="tokens")
    arguments = parser.parse_args()
    messages = read(arguments.data)[arguments.conversation - 1]
    prepared_messages = [prepare(message) for message in messages]
    blocks = list(to_blocks(prepared_messages, seqs_in_window(prepared_messages, arguments.budget)))
    arguments.picture.write_text(picture(blocks, arguments.budget), encoding="utf-8")


def read(path: Path) -> list[list[dict[str, Any]]]:
    text = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    return [json.loads(line)["messages"] for line in text.splitlines() if line.strip()]


def prepare(message: dict[str, Any]) -> PreparedMessage:
    """An OpenAI chat message as canonical parts, with the node's token counts."""
    parts: list[dict[str, Any]] = []
    content = message.get("content")
    if message["role"] == "tool":
        parts.append(
            {"type": "tool_result", "tool_call_id": message["tool_call_id"], "output": content}
        )
    elif content:
        parts.append({"type": "text", "text": content})
    for call in message.get("tool_calls") or ():
        asked = json.loads(call["function"]["arguments"])
        parts.append(
            {
                "type": "tool_call",
                "tool_call_id": call["id"],
                "name": call["function"]["name"],
                "input": asked,
            }
        )
    new = NewMessage(message["role"], parts or [{"type": "text", "text": ""}])
    return prepare_message(new, count_parts("o200k_base", new.parts))


def seqs_in_window(prepared_messages: Sequence[PreparedMessage], budget: int) -> set[int]:
    """The seqs in the window after all messages were appended one by one."""
    machine = Machine()
    machine.apply(
        1,
        PutConfig(
            "c", 1, NEWEST_RULES, Defaults(token_budget=budget), policy=PolicySpec("last_n", b"{}")
        ),
    )
    for index, message in enumerate(prepared_messages, 2):
        machine.apply(index, AppendMessages("c", 1, NEWEST_RULES, (message,)))
    return {item.seq for item in machine.contexts["c"].window.items if type(item) is MessageItem}


def to_blocks(prepared_messages: Sequence[PreparedMessage], kept: set[int]) -> Iterator[Block]:
    seq = 1
    while seq <= len(prepared_messages):
        end = seq + 1
        while end <= len(prepared_messages) and prepared_messages[end - 1].role == "tool":
            end += 1
        parts = prepared_messages[seq - 1 : end - 1]
        kind = "tool" if len(parts) > 1 else parts[0].role
        yield Block(kind, len(parts), sum(part.tokens for part in parts), seq in kept)
        seq = end


def picture(blocks: Sequence[Block], budget: int) -> str:
    window = [block for block in blocks if block.stays]
    left_out = [block for block in blocks if not block.stays]
    scale = COLUMN_HEIGHT / max(budget, tokens(blocks))
    budget_y = TOP + budget * scale
    height = TOP + COLUMN_HEIGHT + MARGIN
    description = (
        f"Left, the history: {size(blocks)}. Right, the window: {size(window)}, under a budget of "
        f"{budget:,} tokens. The system message and the newest messages stay, tool calls with "
        f"their results. {size(left_out)} are left out of the window and stay in the history."
    )
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        'aria-labelledby="t d" font-family="system-ui, sans-serif" font-size="13">',
        '<title id="t">A long history, and the window that the model gets of it</title>',
        f'<desc id="d">{description}</desc>',
        f"<style>{STYLE}</style>",
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="8"/>',
        *heading(LEFT_X, "History", size(blocks)),
        *heading(RIGHT_X, "Window for the model", size(window)),
        *flows(blocks, scale),
        *column(LEFT_X, blocks, scale),
        *column(RIGHT_X, window, scale),
        *left_out_label(blocks, scale),
        *window_labels(window, scale),
        *budget_line(TOP + tokens(window) * scale, budget_y, budget),
        *legend(budget_y + 40),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def heading(x: float, title: str, below: str) -> list[str]:
    return [
        f'<text x="{x}" y="40" font-size="16" font-weight="600">{title}</text>',
        text(x, 62, below, "soft"),
    ]


def column(x: float, blocks: Sequence[Block], scale: float) -> Iterator[str]:
    placed, y = [], float(TOP)
    for block in blocks:
        placed.append((block.tokens * scale, y, block))
        y += block.tokens * scale
    # Short messages would be less than a pixel high. They are drawn higher, and last.
    for height, y, block in sorted(placed, key=lambda each: -each[0]):
        drawn = max(LINE_HEIGHT, height - GAP)
        name = block.kind if block.stays else f"{block.kind} out"
        box = f'x="{x}" y="{y:.1f}" width="{COLUMN_WIDTH}" height="{drawn:.1f}"'
        yield f'<rect class="{name}" {box}/>'


def flows(blocks: Sequence[Block], scale: float) -> Iterator[str]:
    """A band from each group of adjacent messages that stay to its position in the window."""
    left, right = float(TOP), float(TOP)
    start, end = LEFT_X + COLUMN_WIDTH + 3, RIGHT_X - 3
    middle = (start + end) / 2
    for stays, run in groupby(blocks, key=lambda block: block.stays):
        height = tokens(list(run)) * scale
        if stays:
            top = f"M{start} {left:.1f}C{middle} {left:.1f} {middle} {right:.1f} {end} {right:.1f}"
            low_left, low_right = f"{left + height:.1f}", f"{right + height:.1f}"
            back = f"V{low_right}C{middle} {low_right} {middle} {low_left} {start} {low_left}Z"
            yield f'<path class="flow" d="{top}{back}"/>'
            right += height
        left += height


def left_out_label(blocks: Sequence[Block], scale: float) -> Iterator[str]:
    """A bracket with a label next to the messages that the window leaves out."""
    left_out = [index for index, block in enumerate(blocks) if not block.stays]
    if not left_out:
        return
    start = TOP + tokens(blocks[: left_out[0]]) * scale + 1
    end = TOP + tokens(blocks[: left_out[-1] + 1]) * scale - 1
    yield f'<path class="line" d="M{LEFT_X - 8} {start:.1f}h-6V{end:.1f}h6"/>'
    middle = (start + end) / 2
    lines = ["Left out of the window,", "kept in the history:"]
    sizes = size([blocks[index] for index in left_out]).split(", ")
    for number, line in enumerate([*lines, *sizes]):
        style = "soft" if number >= len(lines) else ""
        yield text(LEFT_X - 24, middle - 24 + 18 * number, line, style, anchor="end")


def window_labels(window: Sequence[Block], scale: float) -> Iterator[str]:
    prefix = tokens([block for block in window if block.kind == "system"]) * scale
    rest = tokens(window) * scale - prefix
    yield text(LABEL_X, TOP + prefix / 2 + 4, "The system message stays")
    yield text(LABEL_X, TOP + prefix + rest / 2 - 5, "The newest turns stay,")
    yield text(LABEL_X, TOP + prefix + rest / 2 + 13, "calls with their results")


def budget_line(window_y: float, budget_y: float, budget: int) -> Iterator[str]:
    """The line of the budget, and the free room between the window and the line."""
    if budget_y - window_y > 2:
        box = f'x="{RIGHT_X + 0.5}" y="{window_y:.1f}" width="{COLUMN_WIDTH - 1}"'
        yield f'<rect class="room" {box} height="{budget_y - window_y:.1f}"/>'
    if budget_y - window_y > 24:
        yield text(LABEL_X, (window_y + budget_y) / 2 + 1, "Room for the next turns", "soft")
    line = f"M{RIGHT_X - 10} {budget_y:.1f}H{LABEL_X - 4}"
    yield f'<path class="budget" stroke-width="2" d="{line}"/>'
    yield text(LABEL_X, budget_y + 4, f"Budget: {budget:,} tokens", "over")


def legend(y: float) -> Iterator[str]:
    for number, (kind, name) in enumerate(KINDS.items()):
        top = y + 23 * number
        yield f'<rect class="{kind}" x="{RIGHT_X}" y="{top:.1f}" width="14" height="14" rx="2"/>'
        yield text(RIGHT_X + 24, top + 11.5, name)
    below = y + 23 * len(KINDS) + 16
    yield text(RIGHT_X, below, "A real conversation; heights are tokens.", "soft")


def text(x: float, y: float, line: str, style: str = "", anchor: str = "start") -> str:
    name = f' class="{style}"' if style else ""
    end = f' text-anchor="{anchor}"' if anchor != "start" else ""
    return f'<text{name}{end} x="{x}" y="{y:.1f}">{line}</text>'


def tokens(blocks: Sequence[Block]) -> int:
    return sum(block.tokens for block in blocks)


def size(blocks: Sequence[Block]) -> str:
    return f"{sum(block.messages for block in blocks)} messages, {tokens(blocks):,} tokens"


if __name__ == "__main__":
    main()
