"""Finish the imports of a process that may give up root, or outlive its installed files.

After that, Python's files may be unreadable, as in root's home, or belong to another release.
"""

import sys
from contextlib import suppress
from importlib import import_module
from types import LazyImportType

# The standard library imports these inside functions.
_ENCODINGS = ("ascii", "idna", "latin_1", "utf_8_sig", "utf_16_be", "utf_32_be")
_AT_FIRST_USE = ("_sha2", "array", "unicodedata", *(f"encodings.{name}" for name in _ENCODINGS))
# A daemon is started by the command line, but needs no other command.
_STAY_LAZY = ("gpulayer.cli.", "gpulayer.client.")
# A forked child need not look at its parent's modules again.
_finished: set[str] = set()


def finish_imports(*at_first_use: str) -> None:
    """Perform every `lazy import` of the loaded modules. `at_first_use` names what libraries import in functions."""
    for name in _AT_FIRST_USE:
        with suppress(ImportError):  # a build may lack _sha2
            import_module(name)
    for name in at_first_use:
        import_module(name)
    while names := sys.modules.keys() - _finished:
        _finished.update(names)
        for name in sorted(names):
            if not name.startswith(_STAY_LAZY):
                _finish(sys.modules[name])


def _finish(module: object) -> None:
    for name, value in list(getattr(module, "__dict__", {}).items()):
        if type(value) is LazyImportType:
            getattr(module, name)
