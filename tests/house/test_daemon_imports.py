"""An upgrade replaces the files under a running daemon, which must therefore import none of its own modules late."""

import ast
import json
import subprocess
import sys
from pathlib import Path

LOADED = """
import json, sys, gpulayer.node.startup
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("gpulayer.")}))
"""


def late_imports(path):
    text = Path(path).read_text()
    nodes = ast.walk(ast.parse(text)) if "    from gpulayer" in text else ()
    for function in (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
        yield from (node.module for node in ast.walk(function) if isinstance(node, ast.ImportFrom))


def test_a_daemon_loads_all_of_its_own_modules_at_the_start():
    loaded = json.loads(subprocess.check_output([sys.executable, "-c", LOADED], timeout=60))
    late = {name for path in loaded.values() for name in late_imports(path) if name.startswith("gpulayer.")}
    assert late
    assert late <= loaded.keys()
