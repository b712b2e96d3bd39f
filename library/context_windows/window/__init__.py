"""The window: the selection of a conversation's messages that is sent to a model.

This package defines what a window contains, how many tokens that costs, and which messages must
stay together. The package `compaction` decides what to remove. Both use these terms:

- The *history* is the complete list of a conversation's messages. A message's *seq* is its sequence
  number in the history, from 1. A message consists of *parts*, such as text, an image, a tool call
  or a tool result.
- An *item* is one element of a window. Most items are messages of the history, possibly edited
  (`items`). The other kinds are in `synthetic_items`: a *summary* that replaces messages, a
  *marker* that replaces a missing tool result, a *block* that quotes recalled messages, and the
  *list* of identifiers and notes from removed messages.
- A tool call without a result is *open*. It is *waiting* until the conversation moves on, and then
  it gets a marker.
- A *unit* is a group of items that are kept or evicted together: a message, the results of its tool
  calls, and the reasoning that led to it (`units`).
- A *turn* is a user message and everything up to the next user message.
- The *pinned prefix* consists of the leading system messages, the pinned messages with their units,
  and the list. Despite the name, a pinned message can be anywhere in the window.
- The *floor* consists of the units that are never evicted: the pinned prefix, waiting tool calls,
  the newest message, the last user message, and whatever the strategy adds.
- A *rewrite* is any change of a window other than an append at its end, such as a compaction. It
  invalidates the provider's prompt cache from the first changed item on.
- An *extent* is the stored form of one item, or of a run of unchanged messages (`extents`).
- The *preamble* is the instructions and tool definitions that precede the messages (`preambles`).

Codes such as W2 refer to the guarantees in docs/promises.md.
"""
