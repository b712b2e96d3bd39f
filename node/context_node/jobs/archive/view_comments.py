"""What the archive's SQL views and their columns mean.

Postgres shows these texts as comments, and `make generate` makes `docs/reference/sql.md` from them.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class View:
    name: str
    meaning: str
    columns: Mapping[str, str]
    """The meaning of each column, in the view's order."""


_CHAT: Final = "The id of the chat."
_OWNER: Final = "The chat's owner, which is the field `user` of its metadata."
_MODEL: Final = "The name of the model."
_TENANT: Final = "The prefix of the API key."
_IS_ACTIVE: Final = (
    "Whether the message is on the chat's active branch. It is false for a user message that was"
    " edited, and for an answer that was regenerated."
)
_IS_COPY: Final = (
    "Whether a fork has copied the message from its source. When you count across chats, add"
    " `NOT is_copy`."
)
_TOKENS: Final = {
    "input_tokens": "The input tokens, including those that were cached.",
    "output_tokens": "The output tokens, including those for reasoning.",
    "cache_read_tokens": "The input tokens that were read from the provider's prompt cache.",
    "cache_write_tokens": "The input tokens that were written to the provider's prompt cache.",
    "reasoning_tokens": "The output tokens that were used for reasoning.",
}

VIEWS: Final = (
    View(
        "chats",
        "Each row is one chat.",
        {
            "context_id": _CHAT,
            "user_id": _OWNER,
            "title": "The title that a user has typed, or else the generated title, or else the"
            " start of the first user message.",
            "created_at": "When the chat was created.",
            "last_message_at": "When its last message was stored.",
            "message_count": "The number of its rows in `chat_messages`, on all branches.",
            "is_deleted": "Whether the chat is deleted. A deleted chat stays in all views until"
            " it is purged.",
            "forked_from": "The chat from which this one was forked. For a fork from before release"
            " 0.7, it is what the metadata says.",
            "metadata": "The chat's metadata, as JSON.",
        },
    ),
    View(
        "chat_messages",
        "Each row is one message. SDKs split an answer into different numbers of messages, so use"
        " `answers` to count or read answers. The gateway's Responses API ends each answer with a"
        " message that has its ending and usage, but no text.",
        {
            "context_id": _CHAT,
            "seq": "The message's number in its chat.",
            "user_id": _OWNER,
            "created_at": "When the message was stored.",
            "role": "`system`, `user`, `assistant` or `tool`. Tool results have the role `tool`"
            " with every SDK, unless the same message also has a user's text.",
            "text": "The message's text parts and transcripts, each on a new line. It is NULL if"
            " there are none, as in a message with only tool calls or reasoning.",
            "is_active": _IS_ACTIVE,
            "is_copy": _IS_COPY,
            "is_erased": "Whether the message's content was erased, or was left out of a fork.",
            "ending": "How an answer ended, such as `completed` or `stopped`. It is NULL if the"
            " answer's writer did not say.",
            "rating": "The message's rating. If several people have rated it, `down` wins, and"
            " otherwise the owner's rating.",
            "message_id": "Your own id of the message, if you gave one.",
            "parent_seq": "The seq of the message before this one on its branch.",
            "token_count": "The message's size in a window. For the tokens that were billed, see"
            " `usage`.",
            "metadata": "The message's present metadata, as JSON.",
            "parts": "The message's content, as JSON.",
        },
    ),
    View(
        "answers",
        "Each row is one answer with all its model steps, as a browser shows it. A regenerated"
        " answer has a row of its own, and so has the broken end that a retry has left behind."
        " Erased steps are left out.",
        {
            "context_id": _CHAT,
            "seq": "The seq of the answer's first message.",
            "user_id": _OWNER,
            "created_at": "When its first message was stored.",
            "seqs": "The seqs of all its messages. Use them to join `chat_messages`.",
            "text": "What the model has written in all steps, each on a new line.",
            "ending": "How the answer ended, as in `chat_messages`.",
            "rating": "As in `chat_messages`. A rating on any of the answer's messages counts.",
            "is_withdrawn": "Whether your app's guard has withdrawn the answer.",
            "is_active": "Whether the answer is on the chat's active branch.",
            "is_copy": "Whether a fork has copied the answer from its source.",
        },
    ),
    View(
        "ratings",
        "Each row is one person's rating of a message.",
        {
            "context_id": _CHAT,
            "seq": "The seq of the rated message.",
            "user_id": _OWNER,
            "rater_id": "The member who has given the rating, or else the chat's owner.",
            "rating": "The rating's value, as text.",
            "is_copy": _IS_COPY,
        },
    ),
    View(
        "tool_calls",
        "Each row is one tool call, whether your app or the provider has run it. The copies in"
        " forks are left out.",
        {
            "context_id": _CHAT,
            "seq": "The seq of the message that has the call.",
            "position": "The number of the call's part in that message, counted from 1.",
            "user_id": _OWNER,
            "created_at": "When that message was stored.",
            "call_id": "The id of the call.",
            "tool": "The name of the tool.",
            "input": "The arguments, as JSON. For OpenAI's hosted MCP calls, that is a string.",
            "status": "`succeeded`, `failed`, `denied` by a person, or `unanswered` if the chat"
            " has no result for the call, also after an erasure. A call has `failed` if its SDK"
            " marks the result as an error, or if the result is an object with an `error`, as"
            " with Gemini.",
            "output": "The result or the error, as text.",
            "result_seq": "The seq of the message that has the result.",
            "is_active": _IS_ACTIVE,
        },
    ),
    View(
        "usage",
        "Each row has the sums of one day, API key, model and purpose. The numbers are those of"
        " `GET /v1/usage`, but the view keeps them beyond 400 days. Erasures do not change them.",
        {
            "day": "The day, in UTC.",
            "tenant": _TENANT,
            "key_id": "The id of the API key.",
            "model": _MODEL,
            "purpose": "`answer`, or `summary` for the calls that a policy makes.",
            "calls": "The number of calls of the model.",
            **_TOKENS,
        },
    ),
    View(
        "message_usage",
        "Each row is the usage that was stored with one message. The view has the answers on all"
        " branches, because all of them were billed, but not their copies in forks.",
        {
            "context_id": _CHAT,
            "seq": "The seq of the message.",
            "user_id": _OWNER,
            "created_at": "When the message was stored.",
            "day": "The day on which it was stored, in UTC.",
            "model": _MODEL,
            **_TOKENS,
            "is_active": _IS_ACTIVE,
            "sender_id": "Who has asked for the answer: a member, or else the chat's owner."
            " Answers from before release 0.7 have the owner.",
        },
    ),
    View(
        "account_usage",
        "Each row has the sums of one quarter of an hour, account, user and model. The numbers are"
        " those of `POST /v1/accounts/usage`, so they include summaries and purged chats. Erasing a"
        " user or an account changes this view too. Both `backup restore` and `archive restore`"
        " bring these sums back.",
        {
            "since": "The start of the quarter of an hour.",
            "day": "Its day, in UTC.",
            "tenant": _TENANT,
            "account": "The name of the account. The unnamed account has an empty text.",
            "user_id": "The sender, who need not be the chat's owner. It is NULL for erased and"
            " unnamed senders, so that an account's rows add up to its total.",
            "model": _MODEL,
            "answers": "The number of answers.",
            **_TOKENS,
            "estimated_input_tokens": "The node's own count of the input of calls whose usage was"
            " not reported. It is not part of `input_tokens`.",
            "estimated_output_tokens": "The node's own count of the output of such calls. It is"
            " not part of `output_tokens`.",
        },
    ),
)


def statements() -> Iterator[str]:
    """Yield the SQL that sets the comments, with the placeholder `{schema}`."""
    for view in VIEWS:
        yield f"COMMENT ON VIEW {{schema}}.{view.name} IS $${view.meaning}$$;"
        for column, meaning in view.columns.items():
            yield f"COMMENT ON COLUMN {{schema}}.{view.name}.{column} IS $${meaning}$$;"
