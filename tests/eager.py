"""Make gpulayer's lazy imports eager in the tests' own process.

A lazy name keeps what it finds at its first use, which could be a stand-in that one test has put there.
"""

import pkgutil
import sys

sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("gpulayer."))


def replace_everywhere(monkeypatch, path, stand_in):
    """Replace `module.name` there, and in each of gpulayer's modules that has imported it."""
    original = pkgutil.resolve_name(path)
    name = path.rpartition(".")[2]
    monkeypatch.setattr(path, stand_in)
    for owner, module in list(sys.modules.items()):
        if owner.startswith("gpulayer.") and vars(module).get(name) is original:
            monkeypatch.setattr(module, name, stand_in)
