"""Explain the error of a node that is too old for a request: name that node, and the release that is needed.

Such a node reports an unknown path or key. Only the message and the hint are replaced, because callers fall back on
the class, the code and the field. The transports import this module only after an error.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from gpulayer.client.request_history import HISTORY
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound

FIRST_RELEASE = "0.1.0"
# The keys of a job's specification are listed once, under this name, for all requests that contain one.
SPECIFICATION = "JOB *"
SUBMIT = "POST /v1/jobs"
_KEYS_WITH_SPECIFICATION = ("spec", "changes")
_DEPTH_MAX = 8
# The history has keys and choices, but not the new forms of a text.
_SINGLE_TASK = re.compile(r"after=[a-z0-9-]+\.[0-9]+")


class Need(NamedTuple):
    release: str
    what: str
    """As the message shows it."""


def explain(
    error: GpulayerError, method: str, target: str, body: object, *, refused_by: str, status: Callable[[], Any]
) -> GpulayerError:
    """Return `error`, reworded if the request failed because a node is too old.

    `refused_by` is the version in the response, which releases before 0.4.0 do not send. `status` requests /v1/status.
    """
    need = need_of(error, method, target, body)
    if need is None or (refused_by and not _is_older(refused_by, need.release)):
        return error
    try:
        found = _too_old(status(), need.release)
    except GpulayerError, LookupError, TypeError:
        return error  # the caller may not read the status, or the server is not gpulayer
    if found is not None:
        part, name, version = found
        error.message = f"{need.what} needs gpulayer {need.release} or later, but {part} {name} runs {version}"
        error.hint = f"upgrade gpulayer on {name} and restart its daemon; gpulayer node list shows the nodes"
        error.args = (error.message,)
    return error


def need_of(error: GpulayerError, method: str, target: str, body: object) -> Need | None:
    """Return the newest part of a request that an older node would refuse with this error."""
    path, _, query = target.partition("?")
    history = _history()
    operation = _operation_of(method, path, history)
    if operation is None:
        return None
    needs = []
    if isinstance(error, NotFound) or error.code == "method_not_allowed":
        needs.append(Need(history[operation][""], f"this request ({method} {path})"))
    elif isinstance(error, InvalidRequest):
        used = [(operation, f"?{word}") for key, value in parse_qsl(query) for word in (key, f"{key}={value}")]
        used += _words(SPECIFICATION if operation == SUBMIT else operation, "", body)
        for place, word in used:
            shown = word.removeprefix("?")
            key = shown.partition("=")[0]
            # Release 0.1.0 names no field.
            is_meant = error.field is None or error.field.rpartition(".")[2] == key.rpartition(".")[2]
            if is_meant and word in history[place]:
                needs.append(Need(history[place][word], f"the option {shown}"))
            elif is_meant and place == SPECIFICATION and _SINGLE_TASK.fullmatch(word):
                needs.append(Need("0.8.0", "waiting for a single task"))
    newest = max(needs, key=lambda each: _numbers(each.release), default=None)
    return None if newest is None or newest.release == FIRST_RELEASE else newest


def _too_old(status: Any, release: str) -> tuple[str, str, str] | None:
    """Return the part, name and version of the node that has refused: the one that was asked, or else the leader."""
    if _is_older(status["version"], release):
        return "the node", status["node"], status["version"]
    for node in status["nodes"]:
        if node["name"] == status["leader"] and _is_older(node["gpulayer_version"] or release, release):
            return "the leader", node["name"], node["gpulayer_version"]
    return None


def _words(place: str, name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield the keys of a body as `a.b`, and its texts as `a.b=text`, each with its place in the history."""
    if name.count(".") > _DEPTH_MAX:
        return
    if isinstance(value, Mapping):
        for key, nested in value.items():
            inner = f"{name}.{key}" if name else str(key)
            yield place, inner
            if key in _KEYS_WITH_SPECIFICATION and place != SPECIFICATION:
                yield from _words(SPECIFICATION, "", nested)
            else:
                yield from _words(place, inner, nested)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _words(place, name, item)
    elif isinstance(value, str):
        yield place, f"{name}={value}"


def _history() -> dict[str, dict[str, str]]:
    """Return the release of each word, by operation. That of the operation itself is under the empty word."""
    found: dict[str, dict[str, str]] = {}
    for line in HISTORY.strip().splitlines():
        release, method, path, *words = line.split()
        known = found.setdefault(f"{method} {path}", {"": release})
        known.update(dict.fromkeys(words, release))
    return found


def _operation_of(method: str, path: str, history: Mapping[str, object]) -> str | None:
    wanted = f"{method} {path}"
    if wanted in history:
        return wanted
    return next((each for each in history if re.fullmatch(re.escape(each).replace(r"\*", "[^/]+"), wanted)), None)


def _is_older(version: str, release: str) -> bool:
    return _numbers(version) < _numbers(release)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]{1,9}", version)[:3]))
