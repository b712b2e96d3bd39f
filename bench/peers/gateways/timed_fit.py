"""Calls `fit` for history.py, which runs this file with the Python of each version.

Each line of the input is a JSON array: a chat's number, its new messages, and the arguments of
`fit`. Each line of the output is the CPU time of the call in seconds.
"""

import json
import sys
import time
import warnings
from collections import defaultdict
from typing import Any

from context_windows import fit

if __name__ == "__main__":
    warnings.simplefilter("ignore")
    histories = defaultdict[int, list[Any]](list)
    for number, messages, arguments in map(json.loads, sys.stdin):
        histories[number] += messages
        before_s = time.process_time()
        fit(histories[number], **arguments)
        print(time.process_time() - before_s, flush=True)
