"""Translate the options of sbatch to those of `gpulayer submit`. Pure.

The job's command is runners/slurm.py, which gets its own source and its settings in GL_SBATCH_ variables.
"""

import glob
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.batch import PARALLELISM_MAX
from gpulayer.model.jobs.limits import STRING_BYTES_MAX
from gpulayer.model.jobs.secret import variable_of
from gpulayer.optional.slurm.cli import checks, mode, values
from gpulayer.optional.slurm.cli.begin import start_time
from gpulayer.optional.slurm.cli.calls import read_script
from gpulayer.optional.slurm.cli.exports import exported
from gpulayer.optional.slurm.cli.nodes import Cluster, Selection, matches, select
from gpulayer.optional.slurm.cli.options import HARMLESS, UNSUPPORTED, Given, Options
from gpulayer.optional.slurm.cli.paths import Files, notes_on_paths
from gpulayer.optional.slurm.cli.payload import LAUNCH
from gpulayer.optional.slurm.cli.shape import Shape, fitted_shape, least_shape, may_spread, shape_notes, shape_variables
from gpulayer.runners.slurm_job import step_options
from gpulayer.runners.slurm_job.errors import Unsupported

_REQUEUES = 10
# Slurm's default KillWait.
_STOP_GRACE = "30s"
# The options that only reach srun, each with an example.
_DEFAULTS_OF_STEPS = {"gpu-bind": "none or single:1", "distribution": "block or cyclic"}
_GPU_MEMORY = ("gpumem", "gpu_mem")


class Script(NamedTuple):
    name: str
    text: str
    arguments: Sequence[str] = ()
    path_in_bundle: str | None = None
    """If None, the text travels in the job's specification."""


class Surroundings(NamedTuple):
    environ: Mapping[str, str]
    now: datetime
    files: Files
    cluster: Cluster | None = None
    """None in a dry run, and unless `needs_cluster`."""
    is_linux: bool = True
    exports_all: bool = False


class Translation(NamedTuple):
    keys: dict[str, Any]
    """The options of `submit`, in the form that a job file has. They lack the variable with the runner's source."""
    notes: list[str]


def needs_cluster(options: Options) -> bool:
    """Return whether the translation depends on the cluster's nodes. Raises InvalidRequest."""
    return bool({"constraint", "exclude", "nodelist"} & options.keys()) or may_spread(options)


def translate(options: Options, script: Script, own: Mapping[str, Any], around: Surroundings) -> Translation:
    """Translate a job. `own` has the options of `submit` that the user gave, which win. Raises InvalidRequest."""
    _refuse_unsupported(options)
    shape, placement, placement_notes = _placement(options, around.cluster)
    title = options["job-name"].value if "job-name" in options else script.name
    keys: dict[str, Any] = {"name": _job_name(title if "job-name" in options else posixpath.splitext(title)[0])}
    keys |= placement
    variables = {"SLURM_JOB_NAME": title, **shape_variables(options, shape)}
    if "array" in options:
        _add_array(values.array(options["array"]), keys, variables)
    if "dependency" in options:
        keys |= values.dependencies(options["dependency"], keys["name"])
    if "begin" in options and (start := start_time(options["begin"], around.now)):
        keys["begin"] = start.astimezone().isoformat(timespec="seconds")
    if "requeue" in options:
        keys["retry_max_attempts"] = _REQUEUES
    if seconds := values.time_seconds(options["time"]) if "time" in options else 0:
        keys["timeout"] = f"{seconds}s"
    keys["stop_grace"] = _STOP_GRACE
    keys |= {"workdir": options["chdir"].value} if "chdir" in options else {"bundle": "."}
    variables |= _runner_settings(options, script, seconds)
    if "checkpoint" in own:
        variables["GL_SBATCH_FORWARD"] = "1"
    chosen, script_notes = _examine(options, script, own, shape, around.files)
    if chosen:
        variables["GL_SBATCH_MODE"] = chosen
    secrets = {variable_of(each) for each in own.get("secret", ())}
    # An image has its own paths.
    export = options.get("export", Given("export", "NONE", "") if "image" in own else None)
    passed, export_notes = exported(
        export, script.text, around.environ, secrets, wants_all=around.exports_all, is_linux=around.is_linux
    )
    env = [*passed, *(f"{name}={value}" for name, value in variables.items()), *own.get("env", ())]
    command = ["sh", "-c", LAUNCH, "sbatch", script.path_in_bundle or script.name, *script.arguments]
    notes = [*_notes(options, shape, seconds), *placement_notes, *script_notes, *export_notes]
    awaited: dict[str, Any] = {key: keys[key] + own[key] for key in {"after", "after_any"} & keys.keys() & own.keys()}
    return Translation({**keys, **own, **awaited, "env": env, "command": command}, notes)


def _job_name(title: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", title.lower()).strip("-")[:56].strip("-") or "sbatch"


def _refuse_unsupported(options: Options) -> None:
    for given in (options[name] for name in _DEFAULTS_OF_STEPS if name in options):
        try:
            step_options.check(given.name, given.value)
        except Unsupported:
            raise given.invalid("is not supported", f"use a value such as {_DEFAULTS_OF_STEPS[given.name]}") from None
    if refused := [each for each in options.values() if each.name in UNSUPPORTED]:
        names = [each.name for each in refused]
        drop = f"add --ignore={','.join(names)} to run without" if refused[0].where else "remove it"
        raise InvalidRequest(
            f"{refused[0].where}gpulayer does not support {', '.join(f'--{name}' for name in names)}",
            hint=", or ".join([*dict.fromkeys(filter(None, map(UNSUPPORTED.get, names))), drop]),
            field=names[0],
        )


def _placement(options: Options, cluster: Cluster | None) -> tuple[Shape, dict[str, Any], list[str]]:
    """Return the job's shape, the options of `submit` that place it, and notes."""
    least = least_shape(options)
    selection = select(options, least.nodes, least.gpus.number > 0, cluster)
    shape = fitted_shape(options, [node for node in selection.eligible if not node.is_barred])
    if shape.nodes > least.nodes:
        selection = select(options, shape.nodes, shape.gpus.number > 0, cluster)
    if shape.nodes > 1 and "array" in options:
        raise options["array"].invalid("cannot be combined with several nodes", "submit one job for each index")
    disk = values.size_mib(options["tmp"]) if "tmp" in options else 0
    keys = {
        "nodes": shape.nodes > 1 and shape.nodes,
        "gpus": shape.gpus.number and str(shape.gpus.number),
        "gpu_model": shape.gpus.number and list(shape.gpus.patterns),
        "cpus": str(shape.cpus),
        "memory": shape.memory_mib and f"{shape.memory_mib}MiB",
        "disk": disk and f"{disk}MiB",
    }
    for name, amount in values.resources(options["gres"]) if "gres" in options and shape.gpus.number else ():
        if name in _GPU_MEMORY:
            keys["gpu_memory"] = f"{values.size_mib(options['gres']._replace(value=amount))}MiB"
    given = {key: value for key, value in keys.items() if value}
    if "gpu_model" in selection.keys and shape.gpus.patterns:
        given["gpu_model"] = _common_models(options, shape, selection)
    return shape, {**selection.keys, **given}, [*shape_notes(options, shape), *selection.notes]


def _common_models(options: Options, shape: Shape, selection: Selection) -> list[str]:
    """Return patterns for the GPUs that have the requested type and also meet the constraint.

    Patterns are alternatives, so this names the cluster's models. A dry run keeps those of the constraint.
    """
    wanted: list[str] = selection.keys["gpu_model"]
    models = {model for node in selection.eligible for model in node.gpus}
    common = [each for each in sorted(models) if matches(each, wanted) and matches(each, shape.gpus.patterns)]
    if models and not common:
        raise options["constraint"].invalid("matches no GPU of the requested type", "remove one of them")
    return [glob.escape(each) for each in common] or wanted


def _examine(
    options: Options, script: Script, own: Mapping[str, Any], shape: Shape, files: Files
) -> tuple[str | None, list[str]]:
    """Check the script's commands. Return the mode of a job on several nodes, and notes."""
    run_on = options.get("run-on")
    if run_on and run_on.value not in (mode.FIRST_NODE, mode.EVERY_NODE):
        raise run_on.invalid("is unknown", f"use {mode.FIRST_NODE} or {mode.EVERY_NODE}")
    known = dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), str(shape.nodes))
    if "SLURM_NTASKS_PER_NODE" in shape_variables(options, shape):
        known["SLURM_NTASKS"] = str(shape.total_tasks)
    name = script.path_in_bundle or script.name
    reading = read_script(name, script.text, script.arguments, known, files.read)
    notes = checks.check(reading, checks.Job(name, shape.nodes, shape.total_tasks, "image" in own, "chdir" in options))
    if "chdir" not in options:
        notes += notes_on_paths(reading.calls, files, has_setup="setup" in own)
    if shape.nodes == 1:
        return None, notes
    chosen = mode.choose(reading.calls, shape.nodes, run_on.value if run_on else None, is_shared="chdir" in options)
    return chosen.name, [*chosen.notes, *notes]


def _add_array(array: values.Array, keys: dict[str, Any], variables: dict[str, object]) -> None:
    count = ranges.count(array.tasks)
    keys |= {"completions": count} if array.tasks == (0, count) else {"indices": array.indices}
    if 0 < array.parallelism < count:
        keys["parallelism"] = min(array.parallelism, PARALLELISM_MAX)
    step = "" if "," in array.indices else array.indices.partition(":")[2]
    bounds = {"COUNT": count, "MIN": array.tasks[0], "MAX": array.tasks[-1] - 1, "STEP": step or 1}
    variables |= {f"SLURM_ARRAY_TASK_{name}": value for name, value in bounds.items()}


def _runner_settings(options: Options, script: Script, seconds: int) -> dict[str, object]:
    settings: dict[str, object] = {name: options[name].value for name in ("output", "error") if name in options}
    if "open-mode" in options:
        if options["open-mode"].value not in ("append", "truncate"):
            raise options["open-mode"].invalid("is unknown", "use append or truncate")
        settings["open_mode"] = options["open-mode"].value
    if "chdir" in options:
        settings["shared"] = 1
    if "exclusive" in options and not options["exclusive"].value:
        settings["exclusive"] = 1
    if "gpu-bind" in options:
        settings["gpu_bind"] = options["gpu-bind"].value
    if "signal" in options:
        signal = values.warning_signal(options["signal"])
        if 0 < seconds <= signal.lead_seconds:
            raise options["signal"].invalid("is due before the job starts", "raise --time, or lower the number after @")
        if seconds:
            target = "script" if signal.is_for_script else "steps"
            settings["signal"] = f"{signal.name},{target},{signal.lead_seconds}"
    if seconds:
        settings["seconds"] = seconds
    if script.path_in_bundle is None:
        if len(script.text.encode(errors="replace")) > STRING_BYTES_MAX - len("GL_SBATCH_SCRIPT="):
            hint = "move its commands into another file that it runs"
            raise InvalidRequest(f"{script.name} exceeds 128 KiB, the limit for a script outside a bundle", hint=hint)
        settings["script"] = script.text
    return {f"GL_SBATCH_{name.upper()}": value for name, value in settings.items()}


def _notes(options: Options, shape: Shape, seconds: int) -> Iterator[str]:
    ignored = [f"--{name}" for name in options if name in HARMLESS]
    if "exclusive" in options and options["exclusive"].value:
        ignored.append(f"--exclusive={options['exclusive'].value}")
    for name, _ in values.resources(options["gres"]) if "gres" in options else ():
        if name not in ("gpu", *_GPU_MEMORY):
            ignored.append(f"{name} in --gres")
    if "mem" in options and not shape.memory_mib:
        ignored.append("--mem=0")
    if "signal" in options and not seconds:
        ignored.append("--signal without --time")
    if ignored:
        yield f"ignored: {', '.join(ignored)}"
    partition = options["partition"].value if "partition" in options else ""
    if re.search("(?i)gpu|nvidia|[ahv]100", partition) and not shape.gpus.number and "exclusive" not in options:
        yield f"the job asks for no GPU, and gets none; if the partition {partition} implies some, add --gpus"
    if "dependency" in options and options["dependency"].value and "chdir" not in options:
        yield (
            "this job runs in its own copy of the directory, and does not see the files that earlier jobs write; "
            "add --after JOB:PATH, or with a shared file system --chdir . to each of them"
        )
