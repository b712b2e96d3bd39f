"""The commands `contextstore import` and `contextstore export`, which move chats between files and
a node."""
