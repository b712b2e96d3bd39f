"""The Python client for Context Store. It stores chats, and reads windows that fit the model.

    store = contextstore.Store()
    chat = store.context("chat-42", model="gpt-5.2")
    chat.append({"role": "user", "content": "Where is my order?"})
    answer = openai.chat.completions.create(model="gpt-5.2", **chat.window("openai").request)
    chat.append(answer)

`AsyncStore` has the same methods for programs that use asyncio.
"""

from contextstore.async_store import AsyncContext, AsyncStore, AsyncTurn
from contextstore.core.errors import (
    AccessDenied,
    Conflict,
    ContextStoreError,
    Deleted,
    InvalidRequest,
    NotFound,
    RateLimited,
    ServerError,
    Stopped,
    StorageLimitExceeded,
    TooLarge,
    TurnTaken,
    Unavailable,
    WindowNotRead,
)
from contextstore.core.history_tools import history_tools
from contextstore.core.privacy import AuditEvent, Receipt
from contextstore.core.profiles import ProfileEntry
from contextstore.core.responses import (
    Appended,
    ContextInfo,
    ContextList,
    Erased,
    File,
    KeyInfo,
    Page,
    PolicyPreview,
    ToolCall,
    TurnInfo,
    Window,
)
from contextstore.core.searches import SearchResult, SearchResults
from contextstore.core.windows import WindowCache
from contextstore.events import SSE_HEADERS, Message
from contextstore.policies import Policy
from contextstore.responding import Answer, AsyncReply, Reply
from contextstore.store import Context, Store, Turn

__all__ = [
    "SSE_HEADERS",
    "AccessDenied",
    "Answer",
    "Appended",
    "AsyncContext",
    "AsyncReply",
    "AsyncStore",
    "AsyncTurn",
    "AuditEvent",
    "Conflict",
    "Context",
    "ContextInfo",
    "ContextList",
    "ContextStoreError",
    "Deleted",
    "Erased",
    "File",
    "InvalidRequest",
    "KeyInfo",
    "Message",
    "NotFound",
    "Page",
    "Policy",
    "PolicyPreview",
    "ProfileEntry",
    "RateLimited",
    "Receipt",
    "Reply",
    "SearchResult",
    "SearchResults",
    "ServerError",
    "Stopped",
    "StorageLimitExceeded",
    "Store",
    "TooLarge",
    "ToolCall",
    "Turn",
    "TurnInfo",
    "TurnTaken",
    "Unavailable",
    "Window",
    "WindowCache",
    "WindowNotRead",
    "history_tools",
]
