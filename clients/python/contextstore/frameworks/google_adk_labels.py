"""Says who wrote each user event of a Google ADK session that has several speakers.

ADK builds a request from the events, by its own rules for branches and rewinds. So the events stay,
and only their content comes from the window in Gemini's format.
"""

from collections.abc import Iterator

from google.adk.events.event import Event
from google.genai import types

from contextstore.core.label_syntax import CLOSING, ESCAPED
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window
from contextstore.frameworks.labels import begins_label, escaped_text, labelled_by_seq


class Labels:
    """What a window's labels change in its messages.

    Args:
        window: The window in the format `parts`.
        converted: The same version of it in Gemini's format.
    """

    def __init__(self, window: Window, converted: Window) -> None:
        contents = [each for each in converted.messages if each["role"] == "user"]
        groups = [*_groups([part for each in contents for part in each["parts"]])]
        self._said = labelled_by_seq(window, ((each[0].get("text", ""), each) for each in groups))

        results = [each[0]["functionResponse"] for each in groups if "functionResponse" in each[0]]
        self._results = {each.get("id"): each for each in results if ESCAPED in str(each)}

    def applied(self, event: Event, seq: int | None) -> Event:
        """Return an event as the model gets it. `seq` is that of its message, if it has one."""
        if event.content is None or event.content.role == "model":
            return event
        parts = [*map(self._escaped, event.content.parts or ())]
        if seq in self._said:
            parts = [part for part in parts if part.function_response]
            parts += map(types.Part.model_validate, self._said[seq])
        return event.model_copy(update={"content": types.Content(role="user", parts=parts)})

    def _escaped(self, part: types.Part) -> types.Part:
        if (result := part.function_response) and result.id in self._results:
            return types.Part.model_validate({"functionResponse": self._results[result.id]})
        return part.model_copy(update={"text": escaped_text(part.text)}) if part.text else part


def _groups(parts: list[JsonObject]) -> Iterator[list[JsonObject]]:
    """Yield the parts inside each label together, and each other part alone. Gemini's format has
    merged the neighbouring messages."""
    group: list[JsonObject] = []
    for part in parts:
        group.append(part)
        is_labelled = begins_label(group[0].get("text", ""))
        if not is_labelled or part.get("text", "").endswith(CLOSING.lstrip()):
            yield group
            group = []
