"""Random chats that use every feature, and the references that check them.

    chat = RandomChat(site, "chat", seed)
    for _ in range(100):
        await chat.play_round()
    await chat.finish()

A run is a series of *rounds*, each of up to three concurrent *actions*. The actions note in a
`Round` what they have sent and what they were told. The references then compare the chat before and
after, and raise `Broken`. They import nothing of the node.

Every text is a *word* that occurs nowhere else, so a search finds it in any format and any copy.

The actors:

- `people`: the owner and a member. `intruders` are the same people when they go too far.
- `worker`: the app's code for one turn, with its model's `provider` and its `guard`.
- `staff`: the app's other code.
- `cues`: the app lets the model speak first. It has its own rule.
- `lives`: forks, deletion and erasure.
- `lifetimes`: retentions, and late work for a purged chat. It has its own reference.
- `sidebars`: each person's list of chats. It has its own reference too.
- `pictures`: what tools draw, and what models and pages get of it. It has its own rule.
- `billing`: the account that pays. It has its own reference too.

The references:

- `turn_reference`: pages, endings and the order of windows.
- `call_reference`: tool calls and approvals.
- `request_reference`: what a request must change, and what it may change.
- `window_reference`: what a model must read, and what it must not.
- `copy_reference`: what reaches a chat's forks.
- `ratings`: who reads a rating, and which answers a list marks.

To add a feature:

1. Write its action as a method of an actor. Give it a weight in `weights` if it may meet others in
   a round, and otherwise in `alone`. If a late repeat would undo something, also name it in
   `chats.WITHOUT_FAULTS`.
2. Add its rule to a reference, and a new rule's name to `rules`.

`sites` runs the chats, and `uses` names what they must use.
"""
