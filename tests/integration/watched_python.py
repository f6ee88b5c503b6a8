"""Run like `python [-I] [-P] [-S] (-m MODULE | FILE) …`, and list what the program imports after its start.

The first argument is a directory. Its program `python` leads here, and becomes `sys.executable`, so that the daemon's
children are watched too. The list is its file `late`. A start ends with a shim's first fork, or with a
handler for SIGTERM.
"""

import mmap
import os
import runpy
import sys
from _signal import SIGTERM, getsignal

directory, *arguments = sys.argv[1:]
while arguments[0] in ("-I", "-P", "-S"):
    del arguments[0]
program = arguments[1] if arguments[0] == "-m" else os.path.basename(os.path.dirname(arguments[0]))
# Without a path or a descriptor: a process may give up root, and a shim closes the descriptors that it does not know.
with open(f"{directory}/late", "r+b") as file:
    late = mmap.mmap(file.fileno(), 0, trackfd=False)
has_forked = False


def note(event, details):
    global has_forked
    has_forked |= event == "os.fork" and program == "shim"
    if event == "import" and (has_forked or callable(getsignal(SIGTERM))):
        line = f"{program}: {details[0]}\n".encode()
        end = late.find(b"\0")
        late[end : end + len(line)] = line


if program in ("gpulayer", "gpulayer.gateway", "shim"):
    sys.addaudithook(note)
sys.executable = f"{directory}/python"
if arguments[0] == "-m":
    sys.argv = arguments[1:]
    runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
else:
    sys.argv = arguments
    runpy.run_path(arguments[0], run_name="__main__")
