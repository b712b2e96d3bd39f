"""The Context Store server, which stores conversations and serves windows that fit a token budget.

See docs/internals/architecture.md for an overview of the packages and the rules for imports between
them.
"""

import sys
from importlib.metadata import PackageNotFoundError, version

# A built package has its own library and client (setup.py). They come first, because an app in the
# same environment may use another release of them.
sys.path.insert(0, f"{__path__[0]}/_vendor")

try:
    __version__ = version("contextstore-server")
except PackageNotFoundError:  # run from a source tree that was never installed
    __version__ = "0.0.0+source"

__all__ = ["__version__"]
