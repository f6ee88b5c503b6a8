"""List the small changes to a module's decisions. Messages, assertions, types and tuning constants are left alone."""

import ast
import copy
from typing import NamedTuple

COMPARISONS = {
    ast.Eq: [ast.NotEq],
    ast.NotEq: [ast.Eq],
    ast.Is: [ast.IsNot],
    ast.IsNot: [ast.Is],
    ast.In: [ast.NotIn],
    ast.NotIn: [ast.In],
    ast.Lt: [ast.LtE, ast.GtE],
    ast.LtE: [ast.Lt, ast.Gt],
    ast.Gt: [ast.GtE, ast.LtE],
    ast.GtE: [ast.Gt, ast.Lt],
}
ARITHMETIC = {ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.Div}
OPPOSITE_CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}
IGNORED = (ast.JoinedStr, ast.Raise, ast.Assert, ast.arguments)


class Change(NamedTuple):
    old: ast.expr
    new: str

    def applied_to(self, source):
        lines = source.encode().splitlines(keepends=True)  # the columns count bytes
        start = sum(map(len, lines[: self.old.lineno - 1])) + self.old.col_offset
        end = sum(map(len, lines[: self.old.end_lineno - 1])) + self.old.end_col_offset
        whole = b"".join(lines)
        return f"{whole[:start].decode()}({self.new}){whole[end:].decode()}"

    def __str__(self):
        return f"{self.old.lineno}: `{ast.unparse(self.old)}` -> `{self.new}`"


def changes_in(source, names=()):
    """Return the changes to the functions and methods with these names, or to all."""
    functions = list(_functions_in(ast.parse(source)))
    unknown = set(names) - {each.name for each in functions}
    assert not unknown, f"no function is named {sorted(unknown)}"
    chosen = [each for each in functions if each.name in names or not names]
    return [change for function in chosen for statement in function.body for change in _changes_below(statement)]


def _functions_in(scope):
    for node in scope.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
        elif isinstance(node, ast.ClassDef):
            yield from _functions_in(node)


def _changes_below(node):
    if isinstance(node, IGNORED):
        return
    if isinstance(node, ast.If | ast.IfExp):
        yield Change(node.test, "False")
        yield Change(node.test, "True")
    elif isinstance(node, ast.comprehension):
        yield from (Change(condition, "True") for condition in node.ifs)
    yield from (Change(node, ast.unparse(variant)) for variant in _variants_of(node))
    for child in ast.iter_child_nodes(node):
        yield from _changes_below(child)


def _variants_of(node):
    match node:
        case ast.Compare(ops=operators):
            for index, operator in enumerate(operators):
                for other in COMPARISONS[type(operator)]:
                    yield _with(node, ops=[*operators[:index], other(), *operators[index + 1 :]])
        case ast.BoolOp(values=operands):
            for index in range(len(operands)):
                yield _with(node, values=operands[:index] + operands[index + 1 :])
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            yield operand
        case ast.BinOp(op=operator) if type(operator) in ARITHMETIC:
            yield _with(node, op=ARITHMETIC[type(operator)]())
        case ast.Call(func=ast.Name(id=name)) if name in OPPOSITE_CALLS:
            yield _with(node, func=ast.Name(OPPOSITE_CALLS[name]))
        case ast.Constant(value=bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(value=int(value)):
            yield ast.Constant(value + 1)


def _with(node, **fields):
    changed = copy.copy(node)
    vars(changed).update(fields)
    return changed
