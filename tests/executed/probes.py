"""Put a probe before each statement of a function, in the cached bytecode only. The source stays as it is.

A probe sets one byte of a file that all processes of a test map into their memory. coverage.py cannot do this job:
tests end daemons with SIGKILL, shims start with `-I -S` and an empty environment, and its tracer is slow enough to
change what a cluster does.
"""

import ast
import importlib.util
import marshal
import struct
from pathlib import Path
from typing import NamedTuple

_MAP_THE_FILE = """
import builtins
if not hasattr(builtins, "__executed__"):
    try:
        import mmap, resource
        worker = resource.getrlimit(resource.RLIMIT_RTTIME)[0]
        # mmap keeps a copy of the descriptor. Some tests expect no gap below it.
        with open("/dev/null") as lowest, open({directory!r} + "/" + str(worker), "r+b") as file:
            lowest.close()
            builtins.__executed__ = mmap.mmap(file.fileno(), 0)
    except (ImportError, OSError):
        builtins.__executed__ = {{}}
"""


class Statement(NamedTuple):
    file: str
    """Relative to the package."""
    line: int
    function: str


def add_probes(package, paths, directory):
    """Rewrite the bytecode of these modules of a package, and return their statements in the order of the bytes."""
    statements = []
    preamble = f"exec({_MAP_THE_FILE.format(directory=str(directory))!r}, {{}})"
    for path in paths:
        tree = ast.parse(path.read_bytes())
        _probe_below(tree, str(path.relative_to(package)), "", statements)
        first = next((index for index, node in enumerate(tree.body) if not _must_come_first(node)), len(tree.body))
        tree.body[first:first] = ast.parse(preamble).body
        _write_bytecode(path, compile(tree, path, "exec", dont_inherit=True))
    return statements


def remove_probes(paths):
    for path in paths:
        _bytecode_of(path).unlink(missing_ok=True)


def _probe_below(node, file, function, statements):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    for field, children in ast.iter_fields(node):
        if field not in ("body", "orelse", "finalbody", "handlers", "cases"):
            continue
        probed = []
        for child in children:
            if function and _is_counted(child):
                probed.append(_probe(len(statements), child))
                statements.append(Statement(file, child.lineno, function))
            _probe_below(child, file, function, statements)
            probed.append(child)
        setattr(node, field, probed)


def _is_counted(node):
    match node:
        case ast.Expr(value=ast.Constant() | ast.Call(func=ast.Name(id="assert_never"))):
            return False
    return isinstance(node, ast.stmt)


def _must_come_first(node):
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.ImportFrom) and node.module == "__future__")


def _probe(number, statement):
    [probe] = ast.parse(f"__executed__[{number}] = 1").body
    return ast.increment_lineno(probe, statement.lineno - 1)


def _bytecode_of(path):
    return Path(importlib.util.cache_from_source(path))


def _write_bytecode(path, code):
    source = path.stat()
    header = importlib.util.MAGIC_NUMBER + struct.pack("<III", 0, int(source.st_mtime), source.st_size)  # PEP 552
    _bytecode_of(path).parent.mkdir(exist_ok=True)
    _bytecode_of(path).write_bytes(header + marshal.dumps(code))
