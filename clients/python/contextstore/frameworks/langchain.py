"""A chat history of LangChain.

chain = RunnableWithMessageHistory(model, lambda id: ContextStoreChatHistory(id, store))
"""

from collections.abc import Mapping, Sequence
from types import EllipsisType
from typing import Any

from langchain_core.chat_history import BaseChatMessageHistory  # type: ignore[import-not-found]
from langchain_core.messages import (  # type: ignore[import-not-found]
    BaseMessage,
    messages_from_dict,
)

from contextstore.core.contexts import new_key
from contextstore.core.errors import Conflict, NotFound
from contextstore.core.responses import Window
from contextstore.policies import Policy
from contextstore.store import Store

AGAIN = "~again~"
"""Joins the id of a message and a random key. LangChain's ids may repeat; the store's may not."""


class ContextStoreChatHistory(BaseChatMessageHistory):
    """One conversation. `messages` is its window: it fits the budget, and each tool call has its
    result. The whole history is `store.context(session_id).history("langchain")`.

    Args:
        session_id: The id of the context.
        store: The client.
        budget: Maximum size of the window in tokens; by default what `model` takes.
        model: The model that gets the window.
        policy: A strategy or a stored policy, as in `Store.context`.
        metadata: Metadata of the context, such as the user by whom `erase` finds it.
        retention: Time without a write after which a context is purged, such as `30d`.
    """

    def __init__(
        self,
        session_id: str,
        store: Store,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Mapping[str, Any] | None = None,
        retention: str | EllipsisType | None = ...,
    ) -> None:
        super().__init__()
        self._chat = store.context(
            session_id,
            budget=budget,
            model=model,
            policy=policy,
            metadata=metadata,
            retention=retention,
        )

    @property
    def messages(self) -> list[BaseMessage]:
        try:
            return window_messages(self._chat.window("langchain", cache_marks=False))
        except NotFound:
            return []

    def add_messages(self, messages: Sequence[BaseMessage]) -> None:
        """Append messages, all or none. One with a known id is appended again."""
        if messages and not self._try_with_own_ids(messages):
            self._chat.append([_with_new_id(message) for message in messages])

    def clear(self) -> None:
        """Erase the conversation for good."""
        self._chat.delete(purge=True)

    def _try_with_own_ids(self, messages: Sequence[BaseMessage]) -> bool:
        """Append messages if their ids are new. Returns whether they were."""
        ids = [message.id for message in messages if message.id]
        if len(set(ids)) < len(ids):
            return False
        # The store takes known ids for a retry, and only the old seq shows that.
        last_seq = self._chat.page(limit=1).last_seq if ids else 0
        try:
            return self._chat.append(list(messages)).seq > last_seq
        except Conflict as error:
            if error.code != "idempotency_conflict":
                raise
            return False


def window_messages(window: Window) -> list[BaseMessage]:
    """The messages of a window in the format `langchain`, with the ids that the app gave them."""
    messages = list(messages_from_dict(window.messages))
    for message in messages:
        message.id = message.id and message.id.partition(AGAIN)[0]
    return messages


def _with_new_id(message: BaseMessage) -> BaseMessage:
    return message.model_copy(update={"id": message.id and f"{message.id}{AGAIN}{new_key()}"})
