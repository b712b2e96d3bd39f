"""Turns a caller's message into one that a window can take.

    message = read_message(b'{"role": "user", "content": "Hello"}', "messages[0]")
    (prepared,) = prepare_all([message], "o200k_base", has_key=False)

`new_messages` reads and validates a message in any format. `costs` counts what its parts cost,
whole and shortened. `prepared_messages` is the result, so that a window needs no tokenizer.
`histories` numbers such messages as a store would.
"""
