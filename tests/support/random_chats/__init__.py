"""Random chats that use every feature, and the references that check them.

    chat = RandomChat(site, "chat", seed)
    for _ in range(100):
        await chat.play_round()
    await chat.finish()

A run is a series of *rounds*, each of up to three concurrent *actions*. The actions note in a
`Round` what they have sent and what they were told. The references then compare the chat before and
after, and raise `Broken`. They import nothing of the node.

Every text is a *word* that occurs nowhere else, so a search finds it in any format and any copy.

| who acts | what checks it |
| --- | --- |
| `people`: the owner and a member | `turn_reference`: pages, endings and the order of windows |
| `worker`, with its `provider` | `call_reference`: tool calls and approvals |
| `staff`: the app's own code | `request_reference`: what a request must change, and may change |
| `lives`: forks, deletion and erasure | `window_reference`: what a model must read, and must not |
| `intruders`: people who go too far | `copy_reference`: what reaches a chat's forks |

To add a feature, write its action as a method of one of the actors, give it a weight, and add its
rule to a reference. `sites` runs the chats, and `known_faults` lists the rules that fail today.
"""
