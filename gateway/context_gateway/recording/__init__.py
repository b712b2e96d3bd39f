"""Stores the gateway's chats in Context Store, and finds them again for later requests.

    position = await find_position(tenant, request, names)
    chain, is_new = await writable_chain(tenant, position, attempt)    # Configure it if it is new.
    opened = await open_window(chain, position, settings)
    ...                                                             # Call the model.
    await commit(chain, opened, output, record)

Terms from the store:

- A *context* is one stored chat: its messages, metadata and window settings.
- A *sequence number* (`seq`) numbers the messages of a context from 1, in order of arrival.
- A *branch* is one path through a context. Each message has a parent, so an edit or a second
  response to the same message starts another branch.
- A *fork* is a new context that starts as a copy of another one, up to some message.
- To *erase* a message removes its content for good. To *purge* a context removes all of it.

Terms from OpenAI's Responses API:

- An *item* is one element of an input or output: a message, a tool call, a tool result or
  reasoning. Each item is stored as one message.
- A *response* is the result of one model call. A request can continue it by `previous_response_id`.
- A *conversation* is a list of items that a client creates explicitly and that responses extend.

Terms of this package:

- A *chain* (`Chain`) is a context that the gateway manages. Its id starts with `conv_` for a
  conversation or for responses that continue each other, and with `chat_` for a recorded chat.
- A *recorded chat* is a copy of a chat whose app sends the whole history with each request, as in
  Chat Completions. It is written in the background and never affects what the model reads.
- A *tenant* (`Tenant`) is the access to the store that one API key has.
- A *position* (`Position`) is where a request continues: a chain, a parent message and the new
items.
- A *record* (`Record`) is the message that completes a stored response. It has the response's id
  and fields, and is never sent to a model.
- A *fingerprint* is a keyed hash of a message and all messages before it. Fingerprints find the
  chain of a request that contains no ids (`protocol.fingerprints`).
- A *view* (`View`) is the part of a chain that one caller may read. It is needed when a chain was
  found by fingerprints, because different callers can send equal messages.

A response is stored as its input items, its output items and then its record. The output and the
record are written in one append, so a response exists completely or not at all. An input with no
record after it belongs to a request that failed or is still running.
"""
