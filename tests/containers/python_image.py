"""The smallest image that has Python."""

import os
import subprocess
import sys
from pathlib import Path


def python_files(modules):
    """Return the files of an image with this host's Python, and with what it needs to import these modules."""
    python = Path(os.path.realpath(sys.executable))
    script = f"import {modules}, encodings.idna, os, sys"
    script += "; print(*(getattr(each, '__file__', '') or '' for each in list(sys.modules.values())))"
    script += "; print(*(line.split()[-1] for line in open('/proc/self/maps') if '/' in line))"
    paths = subprocess.check_output([python, "-I", "-S", "-c", script], text=True).split()
    linked = subprocess.check_output(["ldd", python, *(each for each in paths if each.endswith(".so"))], text=True)
    paths += [word for word in linked.split() if word.startswith("/") and os.path.isfile(word)]
    # The interpreter finds its library by the landmark os.py.
    files = {os.path.normpath(path).lstrip("/"): Path(path).read_bytes() for path in (*paths, os.__file__)}
    return files | {"bin/python3": f'#!/bin/sh\nexec {python} "$@"\n'.encode()}
