"""The repository's Python files, each parsed once for all the rules."""

import ast
import gc
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "gpulayer"
LEAVES = {ast.Name, ast.Constant, ast.Load, ast.Store}


def python_files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]


@cache
def parsed(path: Path) -> ast.Module:
    tree = ast.parse(path.read_text())
    gc.freeze()  # or every later collection would walk millions of nodes
    return tree


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """Return the nodes, without the leaves, which are most of them and about which there is no rule."""
    nodes: list[ast.AST] = [parsed(path)]
    for node in nodes:
        for value in vars(node).values():
            if isinstance(value, list):
                nodes += [each for each in value if isinstance(each, ast.AST) and type(each) not in LEAVES]
            elif isinstance(value, ast.AST) and type(value) not in LEAVES:
                nodes.append(value)
    return nodes
