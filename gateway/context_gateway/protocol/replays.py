"""Recreates the stream events of a stored response, to answer a repeated request."""

from collections.abc import Iterator

from context_gateway.protocol.errors import Json

_PARTS = {
    "output_text": ("content_part", "output_text", "text"),
    "refusal": ("content_part", "refusal", "refusal"),
    "summary_text": ("reasoning_summary_part", "reasoning_summary_text", "text"),
}
"""Maps the type of a content part to the names used when streaming it, in this order: the prefix of
the events that add and finish the part, the prefix of the events that carry its text, and the
part's field that holds the text."""
_CALLS = {
    "function_call": ("function_call_arguments", "arguments"),
    "custom_tool_call": ("custom_tool_call_input", "input"),
}


def replayed_events(response: Json) -> list[Json]:
    """Return the stream events for a finished response, with each text in a single delta. The
    caller adds the `sequence_number` to each event."""
    begun = {**response, "status": "in_progress", "output": []}
    begun |= dict.fromkeys(("completed_at", "incomplete_details", "usage"))
    events = [_event(kind, response=begun) for kind in ("created", "in_progress")]
    for position, item in enumerate(response["output"]):
        events += _item_events(position, item)
    return [*events, _event(response["status"], response=response)]


def _item_events(position: int, item: Json) -> Iterator[Json]:
    place = {"item_id": item["id"], "output_index": position}
    added = {**item, "status": "in_progress"} if "status" in item else item
    if item["type"] in _CALLS:
        kind, name = _CALLS[item["type"]]
        yield _event("output_item.added", output_index=position, item={**added, name: ""})
        yield _event(f"{kind}.delta", **place, delta=item[name])
        yield _event(f"{kind}.done", **place, name=item["name"], **{name: item[name]})
    elif (parts := "summary" if item["type"] == "reasoning" else "content") in item:
        yield _event("output_item.added", output_index=position, item={**added, parts: []})
        for index, part in enumerate(item[parts]):
            yield from _part_events({**place, f"{parts}_index": index}, part)
    else:
        yield _event("output_item.added", output_index=position, item=added)
    yield _event("output_item.done", output_index=position, item=item)


def _part_events(place: Json, part: Json) -> Iterator[Json]:
    of_part, of_text, name = _PARTS[part["type"]]
    logprobs = {"logprobs": part["logprobs"]} if "logprobs" in part else {}
    yield _event(f"{of_part}.added", **place, part={**part, name: ""})
    yield _event(f"{of_text}.delta", **place, **logprobs, delta=part[name])
    yield _event(f"{of_text}.done", **place, **logprobs, **{name: part[name]})
    yield _event(f"{of_part}.done", **place, part=part)


def _event(kind: str, /, **fields: object) -> Json:
    return {"type": f"response.{kind}", **fields}
