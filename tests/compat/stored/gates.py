"""Show which comparisons of the feature level in core/cluster the recorded logs pin.

    python -m tests.compat.stored.gates

A gate is *pinned* if some log replays differently once that gate alone takes the level as reached. The module rewrites
core/cluster while it is imported, so `install` must come first, in a process of its own.
"""

import ast
import copy
import sys
from importlib.machinery import PathFinder, SourceFileLoader

PACKAGE = "gpulayer.core.cluster."
REACHED = 8
"""The level of logs.REFERENCE."""

known = set()
met = set()
"""The gates at which a state was still below their level."""
planted = set()
"""The gates that take their level as reached."""


def decide(gate, actual, if_reached):
    if actual != if_reached:
        met.add(gate)
    return if_reached if gate in planted else actual


def is_level(node):
    return isinstance(node, ast.Attribute) and node.attr == "feature_level"


class Gates(ast.NodeTransformer):
    def __init__(self, file):
        self.file = file

    def visit_Compare(self, node):
        other = ast.unparse(node.comparators[0])
        if not is_level(node.left) or not ("LEVEL" in other or "level_of" in other):
            return self.generic_visit(node)
        gate = f"{self.file}:{node.lineno}: {ast.unparse(node)}"
        known.add(gate)
        if_reached = copy.deepcopy(node)
        if_reached.left = ast.Constant(REACHED)
        return ast.copy_location(
            ast.Call(ast.Name("_decide", ast.Load()), [ast.Constant(gate), node, if_reached], []), node
        )


class Loader(SourceFileLoader):
    def exec_module(self, module):
        tree = Gates(self.path.rpartition("core/cluster/")[2]).visit(ast.parse(self.get_data(self.path)))
        module._decide = decide
        exec(compile(ast.fix_missing_locations(tree), self.path, "exec"), vars(module))


class Finder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name.startswith(PACKAGE) and (spec := PathFinder.find_spec(name, path)):
            spec.loader = Loader(name, spec.origin)
            return spec
        return None


def install():
    assert f"{PACKAGE}apply" not in sys.modules
    sys.meta_path.insert(0, Finder)


def pinned_by(replay, skipped=frozenset()):
    """Return the gates that change what `replay()` returns, except those in `skipped`."""
    met.clear()
    expected, pinned = replay(), set()
    for gate in met - skipped:
        planted.add(gate)
        try:
            if replay() != expected:
                pinned.add(gate)
        except Exception:  # noqa: BLE001 - the later entries did not fit the changed state
            pinned.add(gate)
        planted.clear()
    return pinned


def main():
    install()
    from functools import partial

    from tests.compat.stored.logs import DATA, read_logs
    from tests.compat.stored.replay import replayed

    pinned, ever_met = set(), set()
    for file in sorted(DATA.iterdir()):
        for log in read_logs(file.stem):
            pinned |= pinned_by(partial(replayed, log, REACHED), pinned)
            ever_met |= met
    for gate in sorted(known - pinned):
        print("met, but without an effect:" if gate in ever_met else "never met:", gate)
    print(f"Of {len(known)} gates, the logs meet {len(ever_met)} below their level, and pin {len(pinned)}.")


if __name__ == "__main__":
    main()
