"""The library works in a child that is forked while another thread is in the middle of a call."""

import json
import subprocess
import sys

import pytest

from support.media import png

PROGRAM = """
import faulthandler, json, os, sys, threading
from context_windows import CACHE, fit

call, place = sys.argv[1:]
messages = json.load(sys.stdin)
is_inside, is_forking = threading.Event(), threading.Event()

def window():
    return fit(messages, model="gpt-4-turbo")

def pause(frame, event, function):
    name = function.__qualname__ if event == "c_call" else frame.f_code.co_qualname
    if place in (name, f"{frame.f_globals.get('__name__')}.{name}"):
        sys.setprofile(None)
        is_inside.set()
        is_forking.wait()

def work():
    sys.setprofile(pause)
    window() if call == "fit" else CACHE.clear()

# The thread goes on only if the fork waits for it: it is never given the GIL otherwise.
sys.setswitchinterval(1000)
os.register_at_fork(before=is_forking.set)
threading.Thread(target=work, daemon=True).start()
assert is_inside.wait(30), "The call does not pass this place."
if not (child := os.fork()):
    faulthandler.dump_traceback_later(30, exit=True)
    threading.Thread(target=lambda: print(window().used_tokens, flush=True)).start()
    window()
    sys.exit()
assert os.waitpid(child, 0)[1] == 0, "The child hung."
print(window().used_tokens)
"""


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("call", "place"),
    [
        pytest.param("fit", "unpack", id="loading a vocabulary"),
        pytest.param("fit", "OrderedDict.pop", id="changing the cache"),
        pytest.param("fit", "imagesize.<module>", id="importing a module"),
        pytest.param("fit", "MediaRules.__init__", id="computing a cached property"),
        pytest.param("clear", "OrderedDict.clear", id="clearing the cache"),
    ],
)
def test_a_child_gets_the_same_window_as_its_parent(call: str, place: str) -> None:
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{png(64, 64)}"}}
    messages = [{"role": "user", "content": [{"type": "text", "text": "What is this?"}, image]}]

    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM, call, place],
        input=json.dumps(messages),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert ran.returncode == 0, ran.stderr
    of_child, of_parent = ran.stdout.split()
    assert of_child == of_parent
