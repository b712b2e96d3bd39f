# `make generate` writes this file from the node's state/api/marks.py.
OF_STATE = ["unfinished", "ending", "lease"]
