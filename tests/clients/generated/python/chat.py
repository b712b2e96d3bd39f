"""Holds a chat through the generated client, and prints what it has read as JSON."""

import json
import os

from store import AuthenticatedClient
from store.api.contexts import list_contexts, put_context
from store.api.messages import append_messages, export_context, get_messages
from store.api.window import get_window
from store.models import AppendBody, AppendMessagesFormat, ContextBody, GetWindowFormat

client = AuthenticatedClient(os.environ["CONTEXTSTORE_URL"], os.environ["CONTEXTSTORE_API_KEY"])

settings = ContextBody.from_dict({"metadata": {"user": "ana & bo=b", "team": "red"}})
put_context.sync("chat", client=client, body=settings)
question = AppendBody(message={"role": "user", "parts": [{"type": "text", "text": "Où est-il ?"}]})
append_messages.sync("chat", client=client, body=question)
answer = AppendBody(messages=[{"role": "assistant", "content": "In 東京 📦"}])
append_messages.sync("chat", client=client, body=answer, format_=AppendMessagesFormat.OPENAI)

read = {
    "history": get_messages.sync("chat", client=client).to_dict(),
    "window": get_window.sync("chat", client=client).to_dict(),
    "openai": get_window.sync("chat", client=client, format_=GetWindowFormat.OPENAI).to_dict(),
    "list": list_contexts.sync(client=client, where=["user=ana & bo=b", "team=red"]).to_dict(),
    "export": export_context.sync_detailed("chat", client=client).content.decode(),
}
print(json.dumps(read))
