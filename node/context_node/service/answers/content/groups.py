"""Decides which stored messages are one answer, for pages and for operations."""

from collections.abc import Sequence

from context_node.service.answers.content import tool_parts
from context_node.service.answers.content.rows import Part, Row
from context_node.service.answers.content.tool_parts import ToolPart
from context_node.state.api.marks import AnswerKey

Group = list[Row]
"""The stored messages that a page shows as one."""


def grouped(rows: Sequence[Row]) -> list[Group]:
    """Sort the messages of one branch into groups, in the order of their first messages. A question
    that came while a tool ran thus follows the whole answer."""
    groups: list[Group] = []
    answers: dict[AnswerKey, Group] = {}
    callers: dict[str, Group] = {}

    def new_group() -> Group:
        groups.append([])
        return groups[-1]

    for row in rows:
        if (key := row.key) is not None and not row.is_question:
            group = answers.get(key) or answers.setdefault(key, new_group())
        elif row.is_withdrawn and (row.role in ("assistant", "tool") or row.results):
            # Its calls are not shown, and a page has the reason in its place.
            is_step = bool(groups) and _follows_withdrawn(groups[-1], row)
            group = groups[-1] if is_step else new_group()
        elif row.results and row.role != "assistant":
            group = callers.get(row.results[0].call_id) or new_group()
        elif not row.parts:
            continue  # It is erased, or not for pages.
        elif groups and _goes_on(groups[-1], row):
            group = groups[-1]
        else:
            group = new_group()
        group.append(row)
        if row.results and row.is_question:  # Claude takes results and a question in one message.
            new_group().append(row)
        callers |= {tool.id: group for tool in tool_parts.among(row.parts)}
    return groups


def _goes_on(group: Group, row: Row) -> bool:
    """Whether a message that was appended without a turn is the next step of this answer."""
    last = group[-1]
    if row.role != "assistant" or row.is_ui or last.is_ui or last.key or last.is_question:
        return False
    if last.results:
        return True
    return last.role == "assistant" and _is_interim(last.parts)


def _follows_withdrawn(group: Group, row: Row) -> bool:
    """The same for a withdrawn message, of which a page knows only the role."""
    last = group[-1]
    is_other = last.key is not None or last.is_question or last.role == row.role == "assistant"
    return last.is_withdrawn and not is_other


def _is_interim(parts: Sequence[Part]) -> bool:
    """Whether a model has more to say after these parts."""
    said = [part for part in parts if part["type"] in ("text", "reasoning") or ToolPart.of(part)]
    return bool(said) and said[-1]["type"] != "text"


def is_answer(group: Group) -> bool:
    first = group[0]
    has_results = bool(first.results) or (first.role == "tool" and first.is_withdrawn)
    return first.role == "assistant" or (has_results and not first.is_question)
