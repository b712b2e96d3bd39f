"""The request, response and error types that the rest of the node uses to work with stored
chats."""
