#!/usr/bin/env bash
# pysyncobj 0.3.17: a command that callers know as replicated (`SUCCESS`) can vanish when the leader
# dies, with two of three nodes alive, in-order links and no fault of a disk.
#
# Needs commands that fill more than one message between nodes (64 KiB by default). The answer to the
# first message makes the leader send the following ones again. The follower then drops what comes
# after the entries of a repeated message, although it has confirmed that too. If the leader dies
# before the next message, the confirmed command is nowhere.
#
# Installs the package into a temporary folder, runs three nodes in one process with its classes for
# own transports and ticks, and fails if the output changes. Needs Python 3.11 or later and a package
# index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pysyncobj==0.3.17

cat > "$folder/cluster.py" <<'PYTHON'
from collections import defaultdict, deque
from importlib.metadata import version

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

links = defaultdict(deque)  # By sender and receiver: the messages on their way, in order.
wires = {}


class Wire(Transport):
    ready = True

    def __init__(self, syncObj, selfNode, otherNodes):
        super().__init__(syncObj, selfNode, otherNodes)
        self.name = selfNode.id
        wires[self.name] = self

    def send(self, node, message):
        links[self.name, node.id].append(message)
        return True


class Texts(SyncObj):
    def __init__(self, name):
        others = [Node(each) for each in "abc" if each != name]
        super().__init__(Node(name), others, SyncObjConf(autoTick=False), transportClass=Wire)
        self.texts = []

    @replicated
    def add(self, text):
        self.texts.append(text)


def connect(one, other):
    wires[one]._onNodeConnected(Node(other))
    wires[other]._onNodeConnected(Node(one))


def deliver(sender, receiver, count=None):
    link = links[sender, receiver]
    for _ in range(len(link) if count is None else count):
        wires[receiver]._onMessageReceived(Node(sender), link.popleft())


def work(leader, follower, until):
    """Let the leader's time pass, and deliver all messages, until the condition holds."""
    while not until():
        nodes[leader].doTick(0.01)
        deliver(leader, follower)
        deliver(follower, leader)


print("pysyncobj", version("pysyncobj"))
nodes = {name: Texts(name) for name in "abc"}
connect("a", "b")  # c is away.
work("a", "b", until=lambda: nodes["a"].isReady())

confirmed = []


def note(number):
    return lambda _, reason: reason == FAIL_REASON.SUCCESS and confirmed.append(number)


for number in range(1, 6):
    nodes["a"].add(str(number) * 40_000, callback=note(number))
while not any(message["entries"] for message in links["a", "b"]):
    nodes["a"].doTick(0.01)
sizes = [len(message["entries"]) for message in links["a", "b"]]
print("texts in each message:", [size for size in sizes if size])
deliver("a", "b")
deliver("b", "a", sizes.index(2) + 1)  # The other answers are still on their way.
while not links["a", "b"]:
    nodes["a"].doTick(0.01)
deliver("b", "a")
nodes["a"].doTick()
print("confirmed:", confirmed)

deliver("a", "b", 1)  # Then a dies, and c returns.
links.clear()
wires["b"]._onNodeDisconnected(Node("a"))
connect("b", "c")
work("b", "c", until=lambda: nodes["b"]._isLeader())
nodes["b"].add("6", callback=note(6))
work("b", "c", until=lambda: 6 in confirmed)
print("left:", [int(text[0]) for text in nodes["b"].texts])
PYTHON

expected="pysyncobj 0.3.17
texts in each message: [2, 2, 1]
confirmed: [1, 2, 3, 4, 5]
left: [1, 2, 3, 4, 6]"
seen=$("$folder/venv/bin/python" "$folder/cluster.py" 2> "$folder/errors" || cat "$folder/errors")
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
