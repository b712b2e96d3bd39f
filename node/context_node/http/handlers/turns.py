"""HTTP handlers for turns: begin one, write to it, and stop it."""

import asyncio
import secrets
from collections.abc import Sequence
from functools import partial

import msgspec
from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from context_node.admission.scheduler import idle
from context_node.http.calls import Call, pre_encoded, valid_id
from context_node.http.handlers.appends import (
    Upload,
    read_upload,
    respond_with_window,
    window_read,
)
from context_node.http.handlers.contexts import call_settings
from context_node.http.handlers.media import json_for_clients
from context_node.http.routing import CONTEXT, PATH, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import StopBody, TurnBody, WriteBody
from context_node.http.schema.queries import BeginQuery, WriteQuery
from context_node.http.schema.responses import StopResponse, TurnResponse
from context_node.service.answers.marks import has_content
from context_node.service.answers.turns import TurnStep
from context_node.state.api.errors import InvalidRequest, Unprocessable
from context_node.state.api.requests import Append
from context_node.state.api.turns import Begin, Write
from context_windows.messages.file_stubs import file_keys
from context_windows.messages.parts import RESULT, part_kind
from context_windows.preparation.new_messages import NewMessage

routes = Routes("Turns", errors=WRITE_ERRORS, is_frequent=True)
TURN = CONTEXT + "/turns/{token}"

TOKEN_CHARS_MAX = 128

WAITING_BYTES_MAX = 64 << 10
"""A larger request does not wait for its turn, because its body would stay in memory."""

_BEGIN = msgspec.json.Decoder(TurnBody)
_WRITE = msgspec.json.Decoder(WriteBody)


@routes.add("POST", CONTEXT + "/turns", WRITE, PATH, body=TurnBody, returns=TurnResponse)
async def begin_turn(call: Call, context_id: str, query: BeginQuery) -> TurnResponse | web.Response:
    """Store a question, and begin the turn that answers it.

    If the response has a `token`, call your model and write its answer with that token. Otherwise
    another worker has answered the question or is still busy, as `state` says. It is always safe to
    send this request again.
    """
    upload = await read_upload(call, context_id)
    body, is_repaired = parsing.decode_repaired(upload.json, _BEGIN, call.limits.json_depth_max)
    request = _begin(call, context_id, query, body, upload)
    read = None if body.window is None else window_read(call, body.window)
    turns, timeout_s = call.service.turns, call.limits.request_timeout_s / 2
    async with upload.stored_files(call, context_id):
        step = await turns.begin_turn(context_id, request, read, timeout_s)

    clock = asyncio.get_running_loop().time
    is_small = (call.request.content_length or 0) <= WAITING_BYTES_MAX
    until_s = clock() + min(body.wait_s, timeout_s / 2) * is_small
    awaited = ("waiting",) if body.follow else ("waiting", "running")
    append = replace(request.append, messages=(), if_version=None)
    again = replace(request, append=append, question=body.question or step.turn.question_seq)
    while step.turn.state in awaited and not step.turn.is_own and (left_s := until_s - clock()) > 0:
        async with idle(partial(turns.wait_for_turn, context_id, step.view, left_s)):
            if call.is_disconnected:
                break  # Nobody would write the turn.
            step = await turns.begin_turn(context_id, again, read, timeout_s)
    return await _respond(call, context_id, step, request.token, is_repaired)


@routes.add(
    "POST", TURN + "/messages", WRITE, PATH, body=WriteBody, returns=TurnResponse, rate="overdraft"
)
async def write_turn(
    call: Call, context_id: str, token: str, query: WriteQuery, key: str | None
) -> TurnResponse | web.Response:
    """Store the model's output or tool results of a turn.

    A final answer ends the turn. Until then, ask for `window` to get the input of the model's next
    call. If the turn has ended, nothing is stored, and the response is 409 with the code
    `turn_ended`.
    """
    upload = await read_upload(call, context_id)
    body, is_repaired = parsing.decode_repaired(upload.json, _WRITE, call.limits.json_depth_max)
    messages = await upload.read_messages(body.messages or (), query.format, "messages")
    if body.ending in ("completed", "length") and not messages:
        raise InvalidRequest(f"The ending {body.ending} needs the whole answer.", field="messages")
    if body.window_version is not None:
        version = body.window_version
        messages = [
            replace(at, window_version=version) if at.role == "assistant" else at for at in messages
        ]
    append = _append(call, context_id, body, messages)
    request = Write(token, replace(append, key=key), body.ending, body.finish_reason, body.pause)
    read = None if body.window is None else window_read(call, body.window)
    async with upload.stored_files(call, context_id):
        timeout_s = call.limits.request_timeout_s / 2
        step = await call.service.turns.write_turn(context_id, request, read, timeout_s)
    return await _respond(call, context_id, step, token, is_repaired)


@routes.add(
    "POST",
    CONTEXT + "/stop",
    WRITE,
    PATH,
    makes_room=True,
    is_body_optional=True,
    body_bytes_max=lambda _: 2048,
    rate="overdraft",
)
async def stop_answers(call: Call, context_id: str, body: StopBody) -> StopResponse:
    """Stop the running turn and the questions that wait, or one named turn.

    The stop is stored before this returns. The text so far is kept with the ending `stopped`, and
    tool calls without a result are closed.
    """
    service, name = call.service, body.turn or body.seq
    stopped = await service.turns.stop_turns(context_id, name)
    if body.turn is None:
        stopped += await service.drafts.stop_answers(context_id, body.seq)
    return StopResponse(stopped)


def _begin(call: Call, context_id: str, query: BeginQuery, body: TurnBody, upload: Upload) -> Begin:
    if (body.message is UNSET) == (body.question is None):
        raise InvalidRequest("Give either message, or question for a stored one.", field="message")
    if body.parent is not None and body.replaces is not None:
        raise InvalidRequest("Give either parent or replaces, not both.", field="replaces")
    messages, answer = [], None
    if body.message is not UNSET:
        messages = [_checked_question(upload.read_message(body.message, query.format, "message"))]
    if body.answer is not UNSET:
        answer = upload.read_message(body.answer, query.format, "answer")
        if answer.role != "assistant" or answer.id is None:
            raise InvalidRequest("answer needs the role assistant, and an id.", field="answer")
    append = replace(
        _append(call, context_id, body, messages),
        create=query.create,
        recall=query.recall,
        if_version=body.if_version,
        parent=body.parent,
        replaces=body.replaces,
    )
    token = valid_id(body.token or secrets.token_hex(16), TOKEN_CHARS_MAX, "token")
    return Begin(token, append, body.question, body.regenerate, answer, body.if_busy == "stop")


def _checked_question(message: NewMessage) -> NewMessage:
    if message.id is None:
        text = "The question needs an id, the same one when it is sent again."
        raise InvalidRequest(text, field="message.id")
    if message.role != "user" or any(part_kind(part) == RESULT for part in message.parts):
        text = "A turn begins with a user's message. Store other messages with POST /messages."
        raise Unprocessable(text, field="message.role")
    if not has_content(message.parts):
        raise Unprocessable("The question is blank. Send a text or a file.", field="message")
    if message.hidden or message.open:
        raise Unprocessable("A question cannot be hidden or open.", field="message")
    return replace(message, seq=None, parent=None)


def _append(
    call: Call, context_id: str, body: TurnBody | WriteBody, messages: Sequence[NewMessage]
) -> Append:
    payer = call.payer(context_id) if any(each.usage for each in messages) else None
    return Append(messages, settings=call_settings(call, body), payer=payer)


async def _respond(
    call: Call, context_id: str, step: TurnStep, token: str, is_repaired: bool
) -> TurnResponse | web.Response:
    turn, messages = step.turn, b"[]"
    if call.may_read:  # S5
        messages = b"[%b]" % b",".join(turn.messages)
        if keys := file_keys(turn.messages):
            messages = await json_for_clients(messages, keys, context_id, "reference")
    response = TurnResponse(
        state=turn.state,
        messages=pre_encoded(messages),
        calls=turn.calls if turn.calls and call.may_read else UNSET,
        token=token if turn.is_own else UNSET,
        question_seq=turn.question_seq or UNSET,
        seq=turn.draft_seq or UNSET,
        answer=turn.answer if turn.answer is not None and call.may_read else UNSET,
        token_estimate=turn.token_estimate or UNSET,
        repaired=is_repaired or UNSET,
    )
    if step.window is None:
        return response
    return await respond_with_window(call, context_id, response, step.window)
