"""Reading a stream's bytes gives what reading its chunks gives. The real SDKs and a tracer are in
test_sdk_readers.py, frameworks/test_streams.py and frameworks/test_tracers.py."""

import json

from hypothesis import given
from hypothesis import strategies as st

from contextstore.core.chunks import Chunks
from contextstore.core.raw_streams import MoreText, RawEvents

TEXTS = st.lists(st.text("aé😀\n\r\u2028 ", max_size=3), max_size=8)


def delta(**fields):
    return {"id": "c", "choices": [{"index": 0, "delta": fields}]}


@st.composite
def chat(draw):
    call = {"index": 0, "id": "1", "function": {"name": "f", "arguments": "{}"}}
    others = [{}, {}, {}, {"role": "assistant"}, {"reasoning": "Hm."}, {"tool_calls": [call]}]
    chunks = [delta(content=text, **draw(st.sampled_from(others))) for text in draw(TEXTS)]
    for chunk in chunks:
        chunk |= draw(st.sampled_from([{}, {}, {"usage": {"completion_tokens": len(chunks)}}]))
    return [*chunks, {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}]


@st.composite
def anthropic(draw):
    events = [{"type": "message_start", "message": {"role": "assistant", "content": []}}]
    for index in range(draw(st.integers(1, 3))):
        block = {"type": "text", "text": ""}
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        for text in draw(TEXTS):
            piece = {"type": "text_delta", "text": text}
            events.append({"type": "content_block_delta", "index": index, "delta": piece})
            events += [{"type": "ping"}] * draw(st.booleans())
    end = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}}
    return [*events, end, {"type": "message_stop"}]


@st.composite
def responses(draw):
    texts = draw(TEXTS)
    events = [{"type": "response.output_text.delta", "delta": text} for text in texts]
    message = {"type": "message", "content": [{"type": "output_text", "text": "".join(texts)}]}
    whole = {"status": "completed", "output": [message]}
    return [*events, {"type": "response.completed", "response": whole}]


def outcome(items):
    chunks = Chunks()
    return "".join(map(chunks.add, items)), chunks.response(), chunks.reasoning


@given(chat() | anthropic() | responses(), st.sampled_from(["\n", "\r\n", "\r"]), st.data())
def test_a_stream_that_is_cut_anywhere_gives_the_same_response(chunks, end, data):
    paths = {"message_stop": "/messages", "response.completed": "/responses"}
    fields = [f"event: {chunk.get('type', '')}{end}data: " for chunk in chunks]
    events = [
        f": hi{end}{named}{json.dumps(chunk, ensure_ascii=False)}{end * 2}"
        for named, chunk in zip(fields, chunks, strict=True)
    ]
    body = "".join([*events, f"data: [DONE]{end * 2}"]).encode()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(body)), max_size=40)))
    reader = RawEvents(paths.get(chunks[-1].get("type"), "/chat/completions"))

    pieces = [body[start:stop] for start, stop in zip([0, *cuts], [*cuts, None], strict=True)]
    items = [item for piece in pieces for item in reader.feed(piece)]

    assert outcome(items) == outcome(chunks)


def test_of_a_run_of_text_only_the_first_chunk_stays_whole():
    chunks = [delta(content=text) | {"created": at} for at, text in enumerate("abc")]
    body = "".join(f"data: {json.dumps(each)}\n\n" for each in chunks)

    items = [*RawEvents("/chat/completions").feed(body.encode())]

    assert items == [chunks[0], "b", "c"]
    assert {type(each) for each in items[1:]} == {MoreText}
