"""gpulayer job update, promote, rollback, give and history.

A *revision* is one numbered specification of a job. For example, `job update web --env A=1` sends only that change, and
the leader commits revision 2 (api/services/updates.py). The command then follows the rollout until the new replicas are
ready. In the response, `was` is the revision before the request. It equals `revision` if nothing differs, if only the
number of replicas does, or if the update waits for another job's weights.

`WrittenFiles` lists the replicas' files before a change, so that the command can say which of them stay behind.
"""

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import nullcontext, redirect_stdout, suppress
from typing import Annotated, Any

from cyclopts import Parameter

from gpulayer.cli.commands.job_control import follow_change
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.gateway.urls import lines_after_update
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.canary import canary_lines
from gpulayer.cli.jobs.check_options import CHECK_OPTIONS, check_keys, validate_change
from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import (
    FLAGS,
    add_job_options,
    flags_turned_off,
    given_keys,
    python_arguments,
    request_from_keys,
)
from gpulayer.cli.jobs.kept_files import note_kept_files
from gpulayer.cli.jobs.left_files import WrittenFiles
from gpulayer.cli.jobs.preflight import STATEFUL_CONTAINER, comma_notes, secret_notes
from gpulayer.cli.options import Detach, JobName, Json, Wait, wait_seconds_of, whole_job
from gpulayer.cli.render import Row, ago, note, note_hint, print_json, print_table, reason_sentence
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.cli.weights.pending_weights import wait_for_weights
from gpulayer.client.methods.waits import is_paused
from gpulayer.client.requests import JobRequest, as_limit_of_stateful, changes_of
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.options import InvalidOption
from gpulayer.model.jobs.secret import merged_references
from gpulayer.model.units import parse_duration
lazy from gpulayer.model.serving.notebooks import copy_command
lazy from gpulayer.wire.api.fields import merged, nearest
lazy from gpulayer.wire.api.job_spec import SPEC_KEYS, read_submit
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.job_actions import GivenFilesJson, ListedRevision, UpdatedJson
lazy from gpulayer.wire.api.responses.specification import Specification

_OPTIONS = tuple(key for key, flag in FLAGS.items() if flag.option.updatable and key != "env_file")
_ONE_SECRET = "secret."
_MaxUnavailable = Annotated[int, Parameter(help="Replace this many replicas at a time. Default: 1.", metavar="N")]
_MinHealthy = Annotated[
    str,
    Parameter(
        help="How long a new replica must stay ready before the next is replaced. Default: 5s.", metavar="DURATION"
    ),
]


@Help(
    examples={
        "Change a variable.": "gpulayer job update web --env MODEL=large",
        "Change the GPUs and the command.": "gpulayer job update web --gpus 2 -- python server.py --large",
        "Ship new code, to one replica first.": "gpulayer job update web --canary 1 --bundle .",
    },
    arguments="[JOB…] [-- CMD ARG…]",
    common_options="--env --bundle --image --gpus --file --unset --renew",
    sections={
        "Control the update": "--file --unset --renew --canary --max-unavailable --min-healthy --wait --detach --json"
    },
)
def job_update(
    job: JobName,
    /,
    *command: str,
    file: str | None = None,
    unset: tuple[str, ...] = (),
    renew: bool = False,
    canary: Annotated[int | None, Parameter(metavar="N")] = None,
    max_unavailable: _MaxUnavailable = 1,
    min_healthy: Annotated[str | None, Parameter(metavar="DURATION")] = None,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> None:
    """Update a running service without an outage.

    Replicas are replaced in turn. Each new one is ready before the old one stops, unless there is no room for both,
    or the service is --stateful: it then stops first, and keeps its directory.
    Options that are not given keep their values. A repeatable option such as --model replaces its whole list, except
    --env, --label and --secret. If a new replica fails, the service is rolled back and the command exits with 1.
    Several jobs are updated one after the other, until one fails; --json then prints an array.

    A batch job accepts --parallelism, --priority, --preemptible and --timeout, which stop nothing.

    Parameters
    ----------
    command
        The new program and its arguments.
    file
        Replace the specification with this job file. Options that it omits get their defaults.
    unset
        Reset an option, such as timeout or public, or remove one variable, secret or label, such as env.DEBUG or
        secret.HF_TOKEN. Repeatable.
    renew
        Replace the replicas even if nothing differs, for example after a secret or a file in --workdir has changed, or
        the tag of --image has moved.
    canary
        Pause after this many replicas, until gpulayer job promote or job rollback.
    min_healthy
        How long a new replica must stay ready before the next is replaced. Default: 5s, but 10s for the first, or 60s
        if it has neither a port nor a check.
    """
    names, command = _names_and_command([job, *command])
    wait_seconds = wait_seconds_of(wait, detach=detach)
    healthy = None if min_healthy is None else parse_duration(min_healthy, "min-healthy")
    given = given_keys({**options, "command": command}) | flags_turned_off(options)
    # A job's secrets are one list, so removing one of them has to wait until the current list is known.
    dropped_secrets = [item.removeprefix(_ONE_SECRET) for item in unset if item.startswith(_ONE_SECRET)]
    unset_options = tuple(item for item in unset if not item.startswith(_ONE_SECRET))

    # An update is either a whole new specification from --file, or changes to the current one.
    if file is not None:
        replacement, changes = _replacement(file, given)
        if unset:
            raise InvalidRequest("--unset and --file cannot be combined", hint="remove the key from the file instead")
    else:
        replacement = None
        changes = _changes(given, unset_options)
        changes_of(changes, "cli")  # rejects a bad value under the name of its flag
        if not (changes or unset or renew):
            raise _no_change(names[0]) if len(names) == 1 else _missing_dashes(names, "the update names no change")

    client = connection.client()
    client.on_upload = UploadPrinter()
    pace = {"renew": renew, "canary": canary, "max_unavailable": max_unavailable, "min_healthy": healthy}

    def update(handle: Job) -> None:
        before = handle.status()
        spec = handle.spec()
        fitted = _fitted_to(spec, changes, dropped_secrets)
        _note_likely_mistakes(replacement, fitted)
        written = WrittenFiles(handle, before, [each["index"] for each in before["replicas"]])
        response = _send_update(handle, replacement, fitted, pace)
        if before["kind"] == "batch":
            _report_batch(response, json=json)
            return
        _note_removed(spec, handle.spec())
        written.note_left_by_update()
        _follow_update(handle, before, response, wait_seconds, detach=detach, json=json)
        shipped = fitted.get("bundle") if replacement is None else replacement.bundle and replacement.bundle.directory
        if shipped and spec.get("stateful") and not detach:
            note_kept_files(handle.status(), str(shipped))

    if len(names) == 1:
        update(client.job(names[0]))
    else:
        _update_each(client, names, update, json=json)


def _names_and_command(words: list[str]) -> tuple[list[str], tuple[str, ...]]:
    """The words still have their `--` (cli/argv.py)."""
    if words[0] == "--" and len(words) > 1:
        words = words[1:]
    end = words.index("--") if "--" in words[1:] else len(words)
    whole_job(words[0], "update")
    return list(dict.fromkeys(words[:end])), tuple(words[end + 1 :])


def _missing_dashes(names: list[str], message: str) -> InvalidRequest:
    hint = f"if this is a new command, put -- before it: gpulayer job update {names[0]} -- {shlex.join(names[1:])}"
    return InvalidRequest(message, hint=hint)


def _update_each(client: Client, names: list[str], update: Callable[[Job], None], *, json: bool) -> None:
    """Update several jobs in turn. All are looked up first, so that a mistyped name changes nothing."""
    try:
        handles = [client.job(name) for name in names]
    except (NotFound, InvalidRequest) as error:
        raise _missing_dashes(names, error.message) from None
    for position, handle in enumerate(handles):
        try:
            with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere) if json else nullcontext():
                update(handle)
        except GpulayerError:
            if rest := names[position + 1 :]:
                note(f"not updated: {', '.join(rest)}")
            raise
    if json:
        print_json([handle.status() for handle in handles])


def _send_update(
    job: Job, replacement: JobRequest | None, changes: dict[str, Any], pace: dict[str, Any]
) -> UpdatedJson:
    try:
        return job.update(replacement, **pace, **changes)
    except InvalidRequest as error:
        is_about_a_flag = replacement is None and bool(error.field)
        if is_about_a_flag and (as_typed := _error_with_flag_names(job, changes)) is not None:
            raise as_typed from None
        raise error from None


def _fitted_to(spec: Specification, given: dict[str, Any], dropped_secrets: list[str]) -> dict[str, Any]:
    """Check and complete the changes whose meaning depends on the job's current specification."""
    changes = dict(given)
    if changes.get("check"):
        validate_change(changes["check"], spec.get("check"))
    if dropped_secrets or changes.get("secrets"):
        changes["secrets"] = _secrets_after(spec, dropped_secrets, changes.get("secrets", []))
    if changes.get("stateful", spec.get("stateful")) and changes.get("lost_after_seconds") is not None:
        changes["lost_after_seconds"] = as_limit_of_stateful(changes["lost_after_seconds"])
    if changes.get("stateful") and spec.get("image"):
        note(f"note: {STATEFUL_CONTAINER}")
    return changes


def _replacement(file: str, given: dict[str, Any]) -> tuple[JobRequest, dict[str, Any]]:
    """Return the specification from a job file and the given options, and the changes to send with it."""
    keys = with_file(file, given) | {"service": True}
    request = request_from_keys(keys)
    # A service keeps its current size unless the number of replicas is stated.
    changes = {"replicas": request.spec.replicas} if "replicas" in keys else {}
    return request, changes


def _no_change(job: str) -> InvalidRequest:
    hint = (
        f"use gpulayer job update {job} -- CMD ARG…, any option of gpulayer submit, or --renew to replace the "
        "replicas anyway"
    )
    return InvalidRequest("the update names no change", hint=hint)


def _note_likely_mistakes(replacement: JobRequest | None, changes: dict[str, Any]) -> None:
    """Point out a credential in --env, and a comma in a value that is not a list."""
    if replacement is None:
        env = changes.get("env") or {}
        models = changes.get("model") or ()
    else:
        env = dict(replacement.spec.env)
        models = replacement.spec.models
    labels = changes.get("labels") or {}
    for text in (*secret_notes(env), *comma_notes(models, labels)):
        note(f"note: {text}")


def _report_batch(response: UpdatedJson, *, json: bool) -> None:
    """Report the update of a batch job. It replaces no replica, so there is nothing to follow."""
    if json:
        print_json(response)
    elif response["changed"]:
        note(f"{response['name']} is updated (changed: {', '.join(response['changed'])})")
    else:
        note(f"{response['name']} is unchanged")


def _secrets_after(spec: Specification, dropped: list[str], added: list[str] | None) -> list[str] | None:
    """Return the job's references without those that have a `dropped` name or variable, and with the `added` ones."""
    old = spec.get("secrets", [])
    for item in dropped:
        if not any(item in each.split("=") for each in old):
            hint = f"it uses {', '.join(old) or 'none'}"
            raise InvalidRequest(f"unset: {spec['name']} does not use a secret {item!r}", hint=hint)
    kept = (each for each in old if set(dropped).isdisjoint(each.split("=")))
    return None if added is None else merged_references(kept, added)


def _error_with_flag_names(job: Job, changes: dict[str, Any]) -> InvalidOption | None:
    """Repeat the daemon's validation of the combined options, so that the error names flags instead of JSON keys."""
    try:
        read_submit(merged({key: value for key, value in job.spec().items() if key in SPEC_KEYS}, changes_of(changes)))
    except InvalidRequest as error:
        return error if isinstance(error, InvalidOption) else None
    return None


def _changes(given: dict[str, Any], unset: tuple[str, ...]) -> dict[str, Any]:
    """Return the changes as arguments of `gl.service(…)`. None resets an option."""
    changes = python_arguments(given)
    if check := check_keys(given):
        changes["check"] = check
    # `check` comes last, so that it conflicts with every other change of the check.
    for item in sorted(dict.fromkeys(unset), key=lambda item: item.removeprefix("--") == "check"):
        kind, _, name = item.partition(".")
        if name and kind in unset:
            continue  # the reset of the whole option includes this entry
        key = kind.removeprefix("--").replace("-", "_")
        if key == "command" and not name:
            if "command" in given:
                raise InvalidRequest("a command and --unset command cannot be combined", hint="remove one of them")
            changes["command"] = []  # the image's own
            continue
        if key == "check_path":
            raise InvalidRequest(f"unset: {item!r} is not a service option", hint="--unset check removes the check")
        if key not in _OPTIONS and not (name and key in ("env", "label")):
            known = [each.replace("_", "-") for each in _OPTIONS]
            raise InvalidRequest(f"unset: {item!r} is not a service option", hint=nearest(kind, known))
        python = FLAGS[key].option.python
        if key in CHECK_OPTIONS and key != "check" and not name and key not in given:
            changes.setdefault("check", {})[CHECK_OPTIONS[key]] = None
        elif name and key in ("env", "label"):
            changes.setdefault(python, {})[name] = None
        elif name:
            raise InvalidRequest(
                f"unset: {item!r} is not a service option", hint="only env, secret and label take a name"
            )
        elif python in changes or key in given:
            raise InvalidRequest(f"--{kind} and --unset {kind} cannot be combined", hint="remove one of them")
        else:
            changes[python] = None
    return changes


def _note_removed(before: Specification, after: Specification) -> None:
    """Name the values that a repeatable option loses. The response names only the option."""
    kept = set(_repeated_options(after))
    if removed := [each for each in _repeated_options(before) if each not in kept]:
        note(f"note: the new revision removes {', '.join(removed)}; to keep a value, name it in the update too")


def _repeated_options(spec: Specification) -> Iterator[str]:
    """Yield the values of the list options as flags. A header may hold a credential, so only its name is shown."""
    values = dict(spec)
    for option in OPTIONS.values():
        if option.kind != "command" and isinstance(items := values.get(option.json), list):
            yield from (f"--{option.cli} {shlex.quote(item)}" for item in items)
    if check := spec.get("check"):
        yield from (f"--check-header {header.partition(':')[0]}" for header in check["headers"] or ())


def _follow_update(
    job: Job,
    before: JobStatusJson,
    response: UpdatedJson,
    wait_seconds: float | None,
    *,
    detach: bool,
    json: bool,
    otherwise: str = "renewing the replicas",
) -> None:
    """Report and follow an update. `otherwise` describes one that changes no option."""
    for text in response.get("notes", ()):
        note(f"note: {text}")
    if response["warning"]:
        note(f"warning: {reason_sentence(response['warning'])}")
        note_hint(response["warning"]["hint"])
    if "outage" in response:
        note(f"note: {response['outage']}")
    awaits_weights = response["revision"] == response["was"] and "weights" in response["changed"]
    if awaits_weights and not detach:
        wait_seconds = wait_for_weights(job, wait_seconds)
        response["revision"] = job.status()["revision"]
    if awaits_weights:
        summary = f"updating {response['name']} to the weights of another job"
    elif before.get("pending_weights") and not job.status()["pending_weights"] and not response["changed"]:
        summary = f"{response['name']} no longer waits for the weights of another job"
    elif response["revision"] == response["was"] and not response["changed"]:
        summary = f"{response['name']} is unchanged (revision {response['revision']})"
    elif response["revision"] == response["was"]:
        summary = f"scaling {response['name']}, which keeps revision {response['revision']}"
    else:
        what = f"changed: {', '.join(response['changed'])}" if response["changed"] else otherwise
        summary = f"updating {response['name']} to revision {response['revision']} ({what})"
        if "rollback" in response:
            summary = (
                f"rolling {response['name']} back to revision {response['rollback']['to']}, "
                f"as revision {response['revision']} ({what})"
            )
    revision = response["revision"] if response["revision"] != response["was"] else 0
    more = {"rollback": response["rollback"]} if "rollback" in response else {}
    follow_change(job, before, response, summary, wait_seconds, detach=detach, json=json, revision=revision, more=more)
    for line in lines_after_update(job, response["changed"]):
        note(line)
    if revision and not detach:
        _note_next_stage(job)


def _note_next_stage(job: Job) -> None:
    """Say what follows the rollout: a decision about the canary, or the probation."""
    with suppress(GpulayerError):  # the update has succeeded
        status = job.status()
        if is_paused(status):
            for line in (f"{job.name} is {reason_sentence(status['reason'])}", *canary_lines(job, status)):
                note(line)
            note(
                f"hint: continue with gpulayer job promote {job.name}, or undo it with gpulayer job rollback {job.name}"
            )
        elif probation := status["probation"]:
            note(f"note: {probation['text']}")


@Help(
    examples={
        "Replace the other replicas too.": "gpulayer job promote web",
        "Return at once.": "gpulayer job promote web --detach",
        "Wait for at most ten minutes.": "gpulayer job promote web --wait 10m",
    }
)
def job_promote(
    job: JobName, /, *, wait: Wait = None, detach: Detach = False, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Continue an update that gpulayer job update --canary has paused.

    If a new replica fails, the whole service is rolled back and the command exits with 1.
    """
    whole_job(job, "promote")
    wait_seconds = wait_seconds_of(wait, detach=detach)
    handle = connection.client().job(job)
    before = handle.status()
    response = handle.promote(revision=before["revision"])
    revision = response["revision"]
    summary = f"promoting revision {revision} of {response['name']}"
    follow_change(handle, before, response, summary, wait_seconds, detach=detach, json=json, revision=revision)
    if not detach:
        _note_next_stage(handle)


@Help(
    examples={
        "Return to the last revision that worked.": "gpulayer job rollback web",
        "Return to revision 3.": "gpulayer job rollback web --to 3",
        "Return to a model's earlier weights.": "gpulayer job rollback tuned --weights",
    }
)
def job_rollback(
    job: JobName,
    /,
    *,
    to: int | None = None,
    weights: bool = False,
    max_unavailable: _MaxUnavailable = 1,
    min_healthy: _MinHealthy = "5s",
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Roll a service back to an earlier revision. Replicas that still run it are not touched.

    A rollback never widens access. It prints what it has kept, and the command that widens it.

    Parameters
    ----------
    to
        The revision, from gpulayer job history. Default: the one before the current update, or else the last complete
        one that was not rolled back.
    weights
        Restore the last revision that had other weights, or the one in --to, but keep the current names, access and
        scaling.
    """
    whole_job(job, "rollback")
    wait_seconds = wait_seconds_of(wait, detach=detach)
    healthy = parse_duration(min_healthy, "min-healthy")
    handle = connection.client().job(job)
    before = handle.status()
    spec = handle.spec()
    written = WrittenFiles(handle, before, [each["index"] for each in before["replicas"]])
    response = handle.rollback(to, weights=weights, max_unavailable=max_unavailable, min_healthy=healthy)
    written.note_left_by_update()
    restored = handle.spec()
    spec["weights"] = restored.get("weights", [])  # the notes below name the weights
    _note_removed(spec, restored)
    for text in response["rollback"]["notes"] if "rollback" in response else ():
        note(f"note: {text}")
    _follow_update(handle, before, response, wait_seconds, detach=detach, json=json, otherwise="cancelling the renewal")


@Help(
    examples={
        "Give a colleague's model to bob.": "gpulayer job give llm bob",
        "Take it over as root, after checking what it runs.": "gpulayer job give llm root --trust",
        "End a notebook, and give its files to bob.": "gpulayer job give notebook-alice bob",
    }
)
def job_give(
    job: JobName,
    owner: str,
    /,
    *,
    trust: bool = False,
    max_unavailable: _MaxUnavailable = 1,
    min_healthy: _MinHealthy = "5s",
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Give a shared model, an ended job's results or a notebook to another owner. Needs the role admin.

    A rolling update starts a model with the new owner's account, secrets and limits. Its keys and routes keep working.
    If a new replica fails, the model returns to its former owner and the command exits with 1.

    An ended job becomes a kept result of the new owner. So does a notebook, which ends, and whose links are revoked.
    If its directory was a $HOME, hidden entries such as .ssh are held back. Git's repository is given.

    Parameters
    ----------
    owner
        The new owner, who must be allowed to run jobs.
    trust
        Let a user's job run under the account of the roles admin and submit.
    """
    whole_job(job, "give")
    wait_seconds = wait_seconds_of(wait, detach=detach)
    healthy = parse_duration(min_healthy, "min-healthy")
    handle = connection.client().job(job)
    before = handle.status()
    response = handle.give(owner, trust=trust, max_unavailable=max_unavailable, min_healthy=healthy)
    if (after := handle.status())["ended_at_utc"] is None:
        _follow_update(handle, before, response, wait_seconds, detach=detach, json=json)
    else:
        _note_given_results(before, after, response, json=json)


def _note_given_results(before: JobStatusJson, after: JobStatusJson, given: UpdatedJson, *, json: bool) -> None:
    """Raises Refused if a node has not given the files to the new owner's account."""
    name, id, owner = after["name"], after["id"], after["owner"]
    if json:
        print_json(given)
    if before["ended_at_utc"] is None:
        note(f"{name} has ended, and its links are revoked")
    note(f"{name} is now a kept result of {owner}" if given["changed"] else f"{name} already belongs to {owner}")
    if after["workdir"] and not after["image"]:
        note(f"note: the files in {after['workdir']} are outside its sandbox, and keep their owner")
    if "files" in given:
        _note_given_files(given["files"])
    if warning := given["warning"]:
        raise Refused(warning["text"], hint=warning["hint"])
    if after["kind"] == "service" and name.startswith("notebook-"):
        note(f"{owner} can copy the files into a folder of their own notebook, on the job's page or with:")
        note(f"  {copy_command(id, name, str(owner))}")
        return
    source = f"'{id}.*:.'" if after.get("tasks") else f"{id}:."
    note(f"{owner} can fetch the files with: gpulayer job cp {source} {name}")
    if after["kind"] == "service":
        note(f"or load them into a notebook or stateful service with: gpulayer job files NAME --load {id}")


def _note_given_files(files: GivenFilesJson) -> None:
    if files["given"]:
        note(f"given: {', '.join(files['given'])}")
    if files["held_back"]:
        note(f"held back, because the directory was a $HOME: {', '.join(files['held_back'])}")
        note(f"root finds them in {', '.join(files['held_back_in'])}")
    if not files["complete"]:
        note("only the first names are listed")
    note("note: logs, the values of --env, and a repository's settings in .git/config change hands too")


@Help(examples={"List the revisions.": "gpulayer job history web"})
def job_history(job: JobName, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """List a job's revisions, newest first, with their changes and failures.

    --json includes the complete specification of each.
    """
    whole_job(job, "history")
    found = connection.client().job(job).history()
    if json:
        print_json(found)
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
            notes=_notes_of_revision(each),
        )
        for each in found
    ]
    print_table(("REVISION", "STATE", "AGE", "CHANGED", "REASON"), rows, names=("REVISION",))


def _notes_of_revision(revision: ListedRevision) -> tuple[str, ...]:
    notes = [f"weights from {each['text']}" for each in revision["weight_sources"]]
    if restored := revision["restores"]:
        notes.append(f"restores revision {restored}")
    if revision["weights_are_gone"]:
        notes.append("its weights are gone")
    elif revision["has_earlier_weights"]:
        notes.append("job rollback --weights restores this revision")
    if revision["reason"]:
        notes.append(reason_sentence(revision["reason"]))
    return tuple(notes)


add_job_options(job_update, is_update=True)
