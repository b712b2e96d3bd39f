"""The meaning of each code that a response can have, as the OpenAPI document publishes it."""

from collections.abc import Mapping

from context_windows.formats.omissions import OmissionCode

ERROR_TEXT: Mapping[str, str] = {
    "invalid_request": "A field or parameter is invalid or unknown. Correct the one that "
    "`details.field` names.",
    "unauthenticated": "Send a valid API key.",
    "forbidden": "Use an API key with the scope in `details.scope`, or an id that begins with "
    "`details.prefix`.",
    "limit_reached": "The user message was refused, because one of the request's `limits` is used "
    "up. `details.limits` says how much of each limit is used.",
    "context_not_found": "There is no chat with this id. Check the id, or create the chat.",
    "message_not_found": "The chat has no message with this seq or id.",
    "file_not_found": "No message of the chat has a file with this SHA-256.",
    "policy_not_found": "There is no policy with this name. Check the name, or create the policy.",
    "route_not_found": "There is no such route. Check the path.",
    "version_gone": "This past window is no longer available. Add `nearest` to get the closest "
    "one. After a restore, windows begin at `details.oldest_version`.",
    "method_not_allowed": "Use one of the methods in the header `Allow`.",
    "context_tombstoned": "The chat is deleted, and rejects writes. Restore it with `PUT`.",
    "version_conflict": "The chat has changed since you read it. Read it again, and decide whether "
    "to repeat the write. `details` has the current `version` and `last_seq`.",
    "turn_ended": "The turn takes no more messages. `details.state` says how it has ended.",
    "not_yours": "Only the chat's owner, or the sender of this user message, may do this, and the "
    "request's `user` is somebody else.",
    "turn_outdated": "Another write came first, and nothing was stored. Retry.",
    "settings_needed": "The `settings_hash` is not the one in force. Send the request again with "
    "its `settings`.",
    "idempotency_conflict": "This idempotency key or message id was already used for other "
    "content, which is stored as `details.seq`. Only an open message can be replaced.",
    "context_exists": "The id is already in use. Give the fork another id.",
    "policy_deleted": "The policy has been deleted. Use another one.",
    "cursor_ahead": "The stream's cursor is past the end of the history. Start from `last_seq`.",
    "too_large": "The request exceeds a size limit. Send smaller messages or batches.",
    "unsupported_media_type": "Send JSON, with `Content-Type: application/json`.",
    "range_not_satisfiable": "Ask for a range within the file.",
    "expectation_failed": "Leave out the header `Expect`.",
    "unprocessable": "The request is well-formed, but cannot be carried out. The `message` "
    "suggests an alternative.",
    "invalid_policy": "The policy is not valid. The `message` says what to change.",
    "rate_limited": "The API key has exceeded its rate limit, or the API key or ticket has too "
    "many open streams. Nothing was done. Wait for the time in `Retry-After`.",
    "storage_limit_exceeded": "The write does not fit into the API key's storage limit. A retry "
    "does not help until you have purged chats.",
    "overloaded": "The node is busy, and your API key sends more than its share. Nothing was "
    "written. Wait for the time in `Retry-After`, plus a random delay.",
    "unavailable": "Nothing was written. Retry after the time in `Retry-After`.",
    "archive_unavailable": "The messages that you asked for are in the archive, which cannot be "
    "read right now. Newer messages, windows and writes still work.",
    "outcome_unknown": "The write may or may not have succeeded. Retry with the same idempotency "
    "key or message ids.",
    "internal_error": "This is a bug in the node. Search the node's log for the request id.",
}
"""What each code of `ERROR_STATUS` means, and what the caller should do."""

OMISSION_TEXT: Mapping[OmissionCode, str] = {
    "media_unsupported": "The model or the format does not accept this kind of file here.",
    "media_over_limit": "A file is too large, or there are too many files.",
    "media_unreadable": "A file is empty, damaged, expired, or stored with another provider.",
    "reasoning_dropped": "Reasoning is left out, for example after a change of model.",
    "part_dropped": "Another kind of part is left out.",
    "field_dropped": "A field is left out, such as a signature or the `name` of a chat's only "
    "speaker.",
    "tool_dropped": "A tool's definition, or a reference to it, is left out.",
    "call_missing": "A result or an approval is left out, because its call is not in the window.",
    "superseded": "A later result or a provider's summary replaces this content.",
    "blank": "A blank text is left out. If `part` is null, the message never entered the window, "
    "and the window's `explanation` says why.",
    "truncated": "The message was shortened to fit the token budget.",
    "citation_changed": "Citations are left out or renumbered.",
    "cache_mark_changed": "A cache breakpoint is left out, or has a shorter lifetime. Claude "
    "accepts four breakpoints. Those on `tools` and the system prompt stay, and then the newest.",
    "role_changed": "The content is sent with another role. For example, a late system message is "
    "sent as a user message.",
    "renamed": "A tool call has another id, or a tool or a document has another name.",
    "moved": "The content is sent at another position, or in a separate message.",
    "joined": "The message is merged with its neighbour.",
    "converted": "The content is sent in another form. For example, a text file is sent as text, "
    "or a message gets its speaker's label.",
    "result_missing": "A marker stands in for the missing result of a tool call.",
    "placeholder_added": "Something that the provider requires is added, such as `[start]` before "
    "a greeting.",
}
