"""List the small changes to a module's functions: a wrong decision, a lost call or reset, and a lost argument.

Messages, log lines, assertions, types and tuning constants are left alone.
"""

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
IGNORED = (ast.JoinedStr, ast.Raise, ast.Assert, ast.arguments, ast.pattern)


class Change(NamedTuple):
    old: ast.AST
    new: str
    statement: int
    """The first line of the statement that has `old`."""

    def applied_to(self, source):
        lines = source.encode().splitlines(keepends=True)  # the columns count bytes
        start = sum(map(len, lines[: self.old.lineno - 1])) + self.old.col_offset
        end = sum(map(len, lines[: self.old.end_lineno - 1])) + self.old.end_col_offset
        whole = b"".join(lines)
        return f"{whole[:start].decode()}({self.new}){whole[end:].decode()}"

    def __str__(self):
        return f"{self.old.lineno}: `{ast.unparse(self.old)}` -> `{self.new}`"


def changes_in(source, optional=()):
    """`optional` has the arguments that a call may lose, from `optional_arguments`."""
    changes = []
    for function in _functions_in(ast.parse(source)):
        for statement in function.body:
            found = _changes_below(statement, statement.lineno, optional)
            # Without its first value, an attribute fails any test, which would say nothing about the tests.
            is_first_value = function.name == "__init__" and isinstance(statement, ast.Assign)
            changes += [change for change in found if not (is_first_value and change.old is statement)]
    return changes


def optional_arguments(sources):
    """Return the pairs of a callee and an argument with a default. The loss of any other is only a TypeError."""
    optional, required = set(), set()
    for source in sources:
        for node in ast.walk(ast.parse(source)):
            for argument, default in _parameters_of(node):
                (required if default is None else optional).add((node.name, argument))
    return optional - required


def _parameters_of(node):
    match node:
        case ast.FunctionDef(args=given) | ast.AsyncFunctionDef(args=given):
            defaults = [None] * (len(given.posonlyargs + given.args) - len(given.defaults)) + given.defaults
            names = [argument.arg for argument in given.posonlyargs + given.args + given.kwonlyargs]
            yield from zip(names, defaults + given.kw_defaults, strict=True)
        case ast.ClassDef(body=body):
            for member in body:
                if isinstance(member, ast.AnnAssign):
                    yield member.target.id, member.value
                elif getattr(member, "name", "") == "__init__":
                    yield from _parameters_of(member)


def _functions_in(scope):
    for node in scope.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
        elif isinstance(node, ast.ClassDef):
            yield from _functions_in(node)


def _changes_below(node, statement, optional):
    if _is_ignored(node):
        return
    if isinstance(node, ast.stmt):
        statement = node.lineno
    match node:
        case ast.If(test=condition) | ast.IfExp(test=condition):
            yield Change(condition, "False", statement)
            yield Change(condition, "True", statement)
        case ast.comprehension(ifs=conditions):
            yield from (Change(condition, "True", statement) for condition in conditions)
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.Delete() | ast.AugAssign():
            yield Change(node, "None", statement)
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield Change(node, "None", statement)
        case ast.Call():
            yield from (Change(node, ast.unparse(call), statement) for call in _without_an_argument(node, optional))
    yield from (Change(node, ast.unparse(variant), statement) for variant in _variants_of(node))
    for child in ast.iter_child_nodes(node):
        yield from _changes_below(child, statement, optional)


def _is_ignored(node):
    is_log_line = isinstance(node, ast.Expr) and ast.unparse(node).startswith(("log.", "assert_never("))
    return is_log_line or isinstance(node, IGNORED)


def _without_an_argument(call, optional):
    callee = ast.unparse(call.func).rpartition(".")[2]
    for lost in call.keywords:
        if callee == "replace" or (callee, lost.arg) in optional:
            yield _with(call, keywords=[keyword for keyword in call.keywords if keyword is not lost])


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
