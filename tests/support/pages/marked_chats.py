"""A generated chat of an owner, a member and the staff, in which every text is a marker.

The reference is `may_read`. It knows only what was done, and nothing of how the store keeps it.
"""

import re
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from random import Random
from typing import Any, Literal

from contextstore import Conflict, Context, Decision, NotFound, Store, ToolCall
from support.pages.questions import asked, call_of, posted
from support.pages.tabs import read_page

MARKER = re.compile(r"mark[a-z]+\d+x")
Kind = Literal["said", "meta", "model", "note", "secret", "erased"]
"""What people have said, the app's metadata, what is only for the model, a note of the staff, the
text of an exception, and what was erased."""

OF_STAFF: list[tuple[Kind, dict[str, str]]] = [
    ("note", {"role": "user", "audience": "none"}),
    ("model", {"role": "user", "audience": "model"}),
    ("model", {"role": "system"}),
    ("said", {"role": "user", "audience": "page"}),
]


@dataclass
class MarkedChat:
    store: Store
    random: Random
    id: str
    kinds: dict[str, Kind] = field(default_factory=dict)
    questions: dict[str, str] = field(default_factory=dict)
    """The sender of each. Its id has the number of its marker."""
    hidden: set[str] = field(default_factory=set)
    files: dict[str, str] = field(default_factory=dict)
    """The marker in each file, by its digest."""
    runs: list[tuple[str, str]] = field(default_factory=list)
    """For each call that ran: whose tools have run it, and who had asked."""
    is_public: bool = False
    has_member: bool = True

    def __post_init__(self) -> None:
        self.owner, self.member = f"owner-{self.id}", f"member-{self.id}"
        self.staff = self.store.context(self.id)
        self.open(self.owner, "create").add_member(self.member)

    def open(self, user: str, access: Any = "write") -> Context:
        return self.store.open_chat(self.id, user, access)

    def may_read(self, user: str, marker: str, is_window: bool) -> bool:
        kind = self.kinds[marker]
        if user == self.owner or (user == self.member and self.has_member):
            return kind in ("said", "meta") or (kind == "model" and is_window)
        return self.is_public and kind == "said" and marker not in self.hidden and not is_window

    def step(self) -> None:
        steps = [self._ask, self._ask, self._crowd, self._fail, self._intrude, self._write]
        steps += [self._write, self._edit, self._hide, self._erase, self._publish, self._leave]
        self.random.choice(steps)()

    def _marker(self, kind: Kind) -> str:
        self.kinds[marker := f"mark{kind}{len(self.kinds)}x"] = kind
        return marker

    def _sender(self) -> str:
        return self.random.choice([self.owner, self.member] if self.has_member else [self.owner])

    def _question(self, user: str) -> Any:
        marker = self._marker("said")
        self.questions[id := _id_of(marker)] = user
        if self.random.random() < 0.5:
            return posted(id, marker, {"plan": self._marker("meta")})
        return asked(id, marker)

    def _respond(
        self, user: str, question: Any, wait: Callable[[], object] = str, **more: Any
    ) -> Any:
        """The model calls a tool for the last question that it reads."""

        def model(window: Any) -> Iterator[Any]:
            wait()
            last = window.messages[-1]
            if last["role"] == "tool":
                yield self._marker("said")
            else:
                users = [each for each in window.messages if each["role"] == "user"]
                read = [
                    each for each in MARKER.findall(str(users)) if _id_of(each) in self.questions
                ]
                yield call_of("look", f"c{len(self.kinds)}", about=_id_of(read[-1]))

        def run_tool(call: ToolCall) -> str:
            self.runs.append((user, self.questions[call.arguments["about"]]))
            if self.random.random() < 0.3:
                raise RuntimeError(self._marker("secret"))
            return self._marker("said")

        return self.open(user).respond(question, model, run_tool=run_tool, **more)

    def _ask(self) -> None:
        user = self._sender()
        self._respond(user, self._question(user)).result()

    def _crowd(self) -> None:
        """Several people ask during one answer, and the staff writes too."""
        go_on, replies = threading.Event(), []
        for _ in range(self.random.randint(2, 4)):
            user = self._sender()
            replies.append(self._respond(user, self._question(user), lambda: go_on.wait(30)))
        self.staff.append(asked(f"n{len(self.kinds)}", self._marker("note"), audience="none"))
        go_on.set()
        assert {reply.result().ending for reply in replies} == {"completed"}

    def _fail(self) -> None:
        def model(_: Any) -> Iterator[Any]:
            yield self._marker("said")
            if self.random.random() < 0.5:
                raise ConnectionError(self._marker("secret"))
            yield {"type": "error", "errorText": self._marker("secret")}

        user = self._sender()
        assert self.open(user).respond(self._question(user), model).result().ending == "failed"

    def _intrude(self) -> None:
        """The other person tries to take a paused turn."""
        user = self._sender()
        other = self.owner if user == self.member else self.member
        reply = self._respond(user, self._question(user), needs_approval=["look"])
        reply.result()
        (call,) = [at for at in read_page(self.staff)["messages"][-1]["parts"] if "approval" in at]
        id, decision = [*self.questions][-1], Decision(call["approval"]["id"], True)
        self.staff.update(needs_approval=[])
        for question, name in (decision, None), (id, None), (id, id):
            with suppress(Conflict, NotFound):
                self._respond(other, question, regenerate=name).result()
                raise AssertionError(f"{other} has taken the turn of {user}.")
        self._respond(user, decision).result()

    def _write(self) -> None:
        kind, message = self.random.choice(OF_STAFF)
        marker = self._marker(kind)
        content: list[Any] = [{"type": "text", "text": marker}]
        if message["role"] == "user":
            file = marker.encode().ljust(5_000)
            self.files[sha256(file).hexdigest()] = marker
            url = f"data:image/png;base64,{b64encode(file).decode()}"
            content.append({"type": "image_url", "image_url": {"url": url}})
        self.staff.append({**message, "id": f"s{len(self.kinds)}", "content": content})

    def _shown_questions(self, is_wanted: Callable[[str], bool]) -> list[tuple[str, str]]:
        """Return the id and the marker of each whose sender is wanted."""
        markers = MARKER.findall(str(read_page(self.staff)["messages"]))
        found = [(_id_of(each), each) for each in markers if _id_of(each) in self.questions]
        return [each for each in found if is_wanted(self.questions[each[0]])]

    def _shown_question(self) -> tuple[str, str] | None:
        found = self._shown_questions(bool)
        return self.random.choice(found) if found else None

    def _edit(self) -> None:
        found = self._shown_question()
        if found and ((user := self.questions[found[0]]) == self.owner or self.has_member):
            self.questions[id := _id_of(marker := self._marker("said"))] = user
            others = self._shown_questions(lambda asker: asker != user)
            try:
                self._respond(user, asked(id, marker), replaces=found[0]).result()
                self.hidden.add(found[1])
            except Conflict:
                assert others
                self.kinds[marker] = "erased"  # It was never stored.
            assert self._shown_questions(lambda asker: asker != user) == others

    def _hide(self) -> None:
        if found := self._shown_question():
            self.open(self.owner).hide(found[0])
            self.hidden.add(found[1])

    def _erase(self) -> None:
        messages = [
            at for at in read_page(self.staff)["messages"] if MARKER.search(str(at["parts"]))
        ]
        if messages:
            message = self.random.choice(messages)
            self.open(self.owner).erase_message(message["id"])
            self.kinds.update(dict.fromkeys(MARKER.findall(str(message)), "erased"))

    def _publish(self) -> None:
        self.is_public = not self.is_public
        visibility = "public" if self.is_public else "private"
        self.open(self.owner).update(metadata={"visibility": visibility, "x": self._marker("meta")})

    def _leave(self) -> None:
        self.has_member = not self.has_member
        own = self.open(self.owner)
        (own.add_member if self.has_member else own.remove_member)(self.member)


def _id_of(marker: str) -> str:
    return "q" + re.sub(r"\D", "", marker)
