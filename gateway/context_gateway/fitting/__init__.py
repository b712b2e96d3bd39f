"""Decides what the model gets of a request's history.

`limits` tracks how much input a model accepts, `budgets` chooses a budget within that, `fitter`
builds the window with the library, and `checks` rejects a window that lacks something essential.
"""
