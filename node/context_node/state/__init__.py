"""The replicated state machine of a shard: contexts, their messages and their windows.

Every replica applies the same commands in the order of the log and ends with the same bytes:

    machine = Machine()
    hello = NewMessage("user", [{"type": "text", "text": "Hello"}])
    message = prepare_message(hello, part_tokens=[1])
    command = AppendMessages("chat-1", at_ms, NEWEST_RULES, (message,), create=Defaults())
    result, event = machine.apply(index, command)

Each layer imports only from itself and from those below it:

- apply: `machine` dispatches commands, and the other modules check them and carry them out.
- search: the words, scores and snippets of a search.
- shard: `commands` defines the entries of the log, `shard_state` holds each `context`, and
  `changes` holds the rows that are not stored yet.
- render: writes a window as JSON.
- window, messages: operations on windows and on messages that the library does not need.
- api: `requests`, `results`, `views` and `errors`, the interface for callers.

The library `context_windows` decides what a window contains. These words recur in names:

- rewrite: any change to a window other than growing at its end, such as a compaction.
- extents: the stored form of a window, which refers to messages by ranges of seq.
- preamble: the instructions and tools.
- unit: messages that must stay together, such as a tool call and its result.
- open, sealed: whether a message can still be updated, or is final.
- ordinal: a context's number within its shard.
- incarnation: a number that tells apart successive contexts with the same id. Compare it
  only through a `ContextKey`.

The package does no I/O and uses no clock, asyncio or Raft. Types with one instance per message are
frozen and refer only to older values, so they cannot form a cycle; `gc=False` exempts them from the
cyclic garbage collector. docs/design/windows.md explains the decisions.
"""
