"""Generate the sections of the Python reference from the public signatures and docstrings."""

import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from typing import Any

import gpulayer as gl
from gpulayer.api.http.application import openapi_document
from gpulayer.client.methods.model_calls import model
from gpulayer.model.jobs.declarations import OPTIONS

_CLASSES = ("Client", "Job", "Balancer", "Executor", "Check", "Retry", "JobRequest", "LogLine", "ExecResult")
# The clients create these.
_NOT_CONSTRUCTED = ("Client", "Job", "JobRequest")


def sections() -> Iterator[str]:
    schemas = openapi_document()["components"]["schemas"]
    yield "## Functions"
    yield from _callable("connect", gl.connect, schemas)
    for name in ("service", "batch"):
        yield from (f"### {name}", f"`gl.{name}(command, *, …) -> JobRequest`", _docstring(getattr(gl, name)))
    yield from ("### model", "`gl.model(source, *, engine, lora, arguments, …) -> ModelRequest`", _docstring(model))
    yield from ("### Job arguments", _job_arguments())
    for name in _CLASSES:
        kind = getattr(gl, name)
        yield f"## {name}"
        if name not in _NOT_CONSTRUCTED:
            yield _signature(name, kind)
        yield _docstring(kind)
        for member_name, member in vars(kind).items():
            if not member_name.startswith("_") and isinstance(member, property):
                yield from (f"### {name}.{member_name}", _docstring(member) or "A read-only attribute.")
            elif not member_name.startswith("_") and inspect.isfunction(member):
                yield from _callable(f"{name}.{member_name}", member, schemas)
    errors = [
        (name, each) for name in gl.__all__ if inspect.isclass(each := getattr(gl, name)) and name not in _CLASSES
    ]
    yield "## Errors and warnings"
    rows = (
        f"| `{name}` | `{each.__bases__[0].__name__}` | {_docstring(each).splitlines()[0]} |" for name, each in errors
    )
    yield "\n".join(["| class | base | meaning |", "| --- | --- | --- |", *rows])


def _callable(name: str, function: Any, schemas: dict[str, Any]) -> Iterator[str]:
    yield from (f"### {name}", _signature(name.rpartition(".")[2], function), _docstring(function))
    returned = re.findall(r"(\w+)Json", str(_as_written(function).return_annotation))
    if links := [f"[{each}](http-reference.md#{each.lower()})" for each in returned if each in schemas]:
        yield f"Keys: {', '.join(links)}."


def _docstring(value: Any) -> str:
    return inspect.cleandoc(value.__doc__ or "")


def _as_written(function: Any) -> inspect.Signature:
    return inspect.signature(function, annotation_format=Format.STRING)


def _type(annotation: Any) -> str:
    """Format an annotation as the blocking client has it."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"ForwardRef\('(.*)'\)", r"\1", text)
    return re.sub(r"^Feed\[", "Iterator[", re.sub(r"^Call\[(.*)\]$", r"\1", text))


def _signature(name: str, function: Any) -> str:
    signature, parts = _as_written(function), []
    for each in signature.parameters.values():
        if each.kind == each.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        default = "" if each.default is each.empty else f" = {each.default!r}"
        parts += [] if each.name == "self" else [f"{stars}{each.name}: {_type(each.annotation)}{default}"]
    has_result = not inspect.isclass(function) and signature.return_annotation is not signature.empty
    result = f" -> {_type(signature.return_annotation)}" if has_result else ""
    line = f"{name}({', '.join(parts)}){result}"
    if len(line) > 100:
        line = f"{name}(\n" + "".join(f"    {part},\n" for part in parts) + f"){result}"
    return f"```text\n{line}\n```"


def _job_arguments() -> str:
    kinds = {name: _as_written(getattr(gl, name)).parameters for name in ("service", "batch")}
    options = {each.python: each for each in OPTIONS.values()}
    rows = ["| argument | type | default | for | meaning |", "| --- | --- | --- | --- | --- |"]
    for name, each in (kinds["service"] | kinds["batch"]).items():
        option, takers = options[name], [kind for kind in kinds if name in kinds[kind]]
        defaults = dict.fromkeys(f"`{kinds[kind][name].default!r}`" for kind in takers)
        default = option.default_text if each.default is None and option.default_text else " / ".join(defaults)
        text = option.cli_help if option.kind == "bundle" else option.help
        cells = (f"`{name}`", f"`{_type(each.annotation)}`", default, "both" if len(takers) > 1 else takers[0], text)
        rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(rows)
