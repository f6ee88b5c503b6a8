"""gpulayer job update, rollback and history: a service that is changed while it runs."""

# Without `from __future__ import annotations`, as in submit.py, whose options these are.
from typing import Any

from gpulayer.cli.check_options import CHECK_OPTIONS, check_keys, validate_change
from gpulayer.cli.commands.jobs import seconds_to_stay, stay
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.job_file import with_file
from gpulayer.cli.job_options import FLAGS, add_job_options, given_keys, python_arguments, request_from_keys
from gpulayer.cli.options import whole_job
from gpulayer.cli.render import Row, ago, clean, fitted_table, note, reason_sentence, say_json
from gpulayer.client.calls import Document
from gpulayer.client.requests import changes_of
from gpulayer.client.sync import Job
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_duration

_OPTIONS = tuple(key for key, flag in FLAGS.items() if flag.option.updatable)


def job_update(
    job: str,
    /,
    *command: str,
    file: str | None = None,
    unset: tuple[str, ...] = (),
    renew: bool = False,
    max_unavailable: int = 1,
    min_healthy: str = "5s",
    wait: str | None = None,
    detach: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> None:
    """Change a service while it runs: gpulayer job update JOB [options] [-- CMD ARG…]

    Its replicas are replaced one after the other: each new one is ready before the old one ends, or where there is no
    room for both, the old one ends first. What is not named stays as it is. If a replica of the new revision fails, the
    service goes back to what it was by itself (exit code 1).

    Parameters
    ----------
    job
        JOB, a service.
    command
        The new program and its arguments; left out, it stays.
    file
        Make it what this TOML file says, as of gpulayer submit --file; what is not in it gets its default.
    unset
        Take an option back to its default, like timeout, or remove a variable or a label, like env.DEBUG; repeat it
        for several.
    renew
        Replace its processes also where nothing of it changes, as after a file of its --workdir has.
    max_unavailable
        Replace so many replicas at a time (default 1).
    min_healthy
        A new one has to be ready for so long before it is the turn of the next (default 5s).
    wait
        Wait no longer than this, e.g. 5m, for all to be replaced; exit code 124 after it, and the update goes on.
    detach
        Return at once.
    json
        One JSON document.
    """
    whole_job(job, "update")
    wait_seconds, healthy = seconds_to_stay(wait, detach), parse_duration(min_healthy, "min-healthy")
    asked = given_keys({**options, "command": command})
    request, changes = None, dict[str, Any]()
    if file is None:
        changes = _changes(asked, unset)
        changes_of(changes, "cli")
    else:
        keys = with_file(file, asked) | {"service": True}
        request = request_from_keys(keys)
        changes = {"replicas": request.spec.replicas} if "replicas" in keys else {}
    if not changes and request is None and not renew:
        raise InvalidRequest(
            "nothing was named that is to change",
            hint=f"write gpulayer job update {job} -- CMD ARG…, or options as of gpulayer submit; "
            f"--renew replaces its processes all the same",
        )
    if request is not None and unset:
        raise InvalidRequest("--unset and --file exclude each other", hint="leave the key out of the file")
    handle = connection.client().job(job)
    before = handle.status()
    if changes.get("check"):
        validate_change(changes["check"], handle.spec().get("check"))
    answer = handle.update(request, renew=renew, max_unavailable=max_unavailable, min_healthy=healthy, **changes)
    _followed(handle, before, answer, wait_seconds, detach=detach, json=json)


def _changes(asked: dict[str, Any], unset: tuple[str, ...]) -> dict[str, Any]:
    """As gl.service(…) takes them; None: back to the default."""
    changes = python_arguments(asked)
    if check := check_keys(asked):
        changes["check"] = check
    # `check` comes last, so that it conflicts with every other change of the check.
    for word in sorted(unset, key=lambda word: word.removeprefix("--") == "check"):
        kind, _, name = word.partition(".")
        key = kind.removeprefix("--").replace("-", "_")
        if key == "check_path":
            raise InvalidRequest(f"unset: {word!r} is no option of a service", hint="--unset check removes the check")
        if key not in _OPTIONS and not (name and key in ("env", "label")):
            from gpulayer.wire.api.fields import nearest

            known = [each.replace("_", "-") for each in _OPTIONS]
            raise InvalidRequest(f"unset: {word!r} is no option of a service", hint=nearest(kind, known))
        python = FLAGS[key].option.python
        if key in CHECK_OPTIONS and key != "check" and not name and key not in asked:
            changes.setdefault("check", {})[CHECK_OPTIONS[key]] = None
        elif name and key in ("env", "label"):
            changes.setdefault(python, {})[name] = None
        elif name:
            raise InvalidRequest(f"unset: {word!r} is no option of a service", hint="only env and label take a name")
        elif python in changes or key in asked:
            raise InvalidRequest(f"--{kind} and --unset {kind} exclude each other", hint="leave out one of them")
        else:
            changes[python] = None
    return changes


def _followed(
    job: Job,
    before: Document,
    answer: Document,
    wait_seconds: float | None,
    *,
    detach: bool,
    json: bool,
    otherwise: str = "new processes",
) -> None:
    """`otherwise`: what is changed where nothing of its specification is."""
    if answer["warning"]:
        note(f"warning: {reason_sentence(answer['warning'])}")
        note(f"hint: {clean(answer['warning']['hint'])}")
    if answer["revision"] == answer["was"] and not answer["changed"]:
        told = f"{answer['name']} is so already (revision {answer['revision']})"
    elif answer["revision"] == answer["was"]:
        told = f"{answer['name']} is scaled, and keeps revision {answer['revision']}"
    else:
        what = ", ".join(answer["changed"]) or otherwise
        told = f"{answer['name']} has revision {answer['revision']} from here on: {what}"
    revision = answer["revision"] if answer["revision"] != answer["was"] else 0
    stay(job, before, answer, told, wait_seconds, detach=detach, json=json, revision=revision)


def job_rollback(
    job: str,
    /,
    *,
    to: int | None = None,
    max_unavailable: int = 1,
    min_healthy: str = "5s",
    wait: str | None = None,
    detach: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Update a service to what it was in an earlier revision. What runs of that still is not touched.

    Parameters
    ----------
    job
        JOB, a service.
    to
        The revision, as gpulayer job history shows it (default: the one before the update that is under way, else the
        last one that all replicas were of).
    max_unavailable
        Replace so many replicas at a time (default 1).
    min_healthy
        A new one has to be ready for so long before it is the turn of the next (default 5s).
    wait
        Wait no longer than this, e.g. 5m, for all to be replaced; exit code 124 after it, and the update goes on.
    detach
        Return at once.
    json
        One JSON document.
    """
    whole_job(job, "rollback")
    wait_seconds, healthy = seconds_to_stay(wait, detach), parse_duration(min_healthy, "min-healthy")
    handle = connection.client().job(job)
    before = handle.status()
    answer = handle.rollback(to, max_unavailable=max_unavailable, min_healthy=healthy)
    _followed(handle, before, answer, wait_seconds, detach=detach, json=json, otherwise="no more new processes")


def job_history(job: str, /, *, json: bool = False, connection: Connection = LOCAL) -> None:
    """The revisions of a job, the newest first: what was changed when, and which failed.

    Parameters
    ----------
    job
        JOB.
    json
        One JSON document: an array, with the whole specification of each.
    """
    whole_job(job, "history")
    found = connection.client().job(job).history()
    if json:
        say_json(found)
        return
    rows = [
        Row(
            (
                str(each["revision"]),
                each["state"],
                ago(each["since_utc"]),
                ", ".join(each["changed"]) or "-",
                each["reason"]["code"] if each["reason"] else "",
            ),
            notes=(reason_sentence(each["reason"]),) if each["reason"] else (),
        )
        for each in found
    ]
    fitted_table(("REVISION", "STATE", "AGE", "CHANGED", "REASON"), rows, names=("REVISION",))


add_job_options(job_update, is_update=True)
