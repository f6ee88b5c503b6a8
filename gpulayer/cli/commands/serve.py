"""gpulayer serve: plan the job for a model, submit it, and show how to call it."""

from functools import partial
from typing import Annotated, Any, Literal

from cyclopts import Parameter
from msgspec.structs import replace
lazy import tomlkit

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.check_options import check_keys
from gpulayer.cli.jobs.job_options import FLAGS, add_job_options, flags_turned_off, given_keys, python_arguments
from gpulayer.cli.jobs.submission import is_local, submit_request
from gpulayer.cli.options import wait_seconds_of
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.serving import on_cluster, without_daemon
from gpulayer.cli.serving.planning import planned, without_update
from gpulayer.cli.serving.report import lacks_json
from gpulayer.client.methods.model_calls import ModelRequest, model_request
from gpulayer.client.sync import Client
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.options import GROUP_TITLES
lazy from gpulayer.cli.jobs.job_file import job_file_of, with_file
lazy from gpulayer.cli.optional_calls import local_client
lazy from gpulayer.wire.api.responses.models import ModelPlanJson

_FILE = Parameter(metavar="FILE")
# The parser accepts these options, but the help omits them. Those of batches are refused with the reason. A model
# always has a port, is exposed, and its engine expects no path prefix.
UNLISTED = frozenset(
    (
        *(key for key, flag in FLAGS.items() if flag.option.batch_only),
        *("no_port", "expose", "keep_prefix", "on_worker_loss"),
    )
)
_CHOSEN = "chosen for the model"
# The defaults that differ from those of submit, because the plan has its own value or the job is a service.
DEFAULTS = {
    **dict.fromkeys(("name", "cache"), "derived from the model's name"),
    **dict.fromkeys(("accelerator", "gpus", "gpu_memory", "memory", "nodes", "target_concurrency"), _CHOSEN),
    **dict.fromkeys(("compute_capability", "cuda", "software"), "what the engine needs"),
    "model": "the model's name",
    "check": "the engine's health path",
    "check_timeout": "chosen for the engine",
    "replicas": "autoscaled",
    "min_replicas": "0",
    "max_replicas": "as many as fit, up to 4",
    "keep_warm": "true, unless --scale-down-after is given",
    "spread": "any",
    "balance": "prefix",
    "drain_timeout": "5m",
    "retry_max_attempts": "10",
    "lost_after_silent": "0s",
    "stop_target": "all",
    "idle_timeout": "never",
}


@Help(
    examples={
        "Serve a model from Hugging Face.": "gpulayer serve Qwen/Qwen3-8B",
        "Keep it loaded, and let every user call it.": "gpulayer serve Qwen/Qwen3-8B --min-replicas 1 --shared",
        "Change one argument of the engine.": "gpulayer serve Qwen/Qwen3-8B --update -- --max-model-len 8192",
    },
    arguments="[-- ARGUMENTS…]",
    common_options="--gpus --engine --min-replicas --shared --secret --update --dry-run",
    sections={
        "Choose the engine": "--engine --lora --families",
        "Follow the start": "--dry-run --wait --detach --target --json",
        GROUP_TITLES["job"]: "--update --unset --file --owner",
    },
)
def serve(
    source: Annotated[str, Parameter(name="MODEL")],
    /,
    *arguments: str,
    engine: str | None = None,
    families: Annotated[str | None, _FILE] = None,
    lora: tuple[str, ...] = (),
    update: bool = False,
    unset: tuple[str, ...] = (),
    file: str | None = None,
    owner: str | None = None,
    target: Literal["remote", "local"] | None = None,
    wait: str | None = None,
    detach: bool = False,
    dry_run: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Serve a model from a hub or a directory, at an OpenAI-compatible URL.

    It chooses the engine, the GPUs and the context length, and submits a service that scales from zero. When the model
    is ready, it prints a request for it. The options below override the choice.

    The command can be repeated. If it is the same, it waits for the service and prints its URL. If it has changed, it
    shows the difference. It is refused if it omits an option that the model has; --update keeps those.

    Parameters
    ----------
    source
        ORG/NAME[@REVISION] on the hub, ORG/NAME:Q4_K_M for one GGUF quantization, an address on the hub, a local
        directory or GGUF file, or JOB:PATH, which waits for that job's success.
    arguments
        Further arguments of the engine, after --.
    engine
        vllm, sglang, llama.cpp, transformers, sentence-transformers, or a .toml file that declares an engine.
        NAME==VERSION chooses its version, and NAME:installed, :image, :wheels, :release or :conda its source.
    families
        A .toml file that describes further families of models, such as their tool parsers.
    lora
        A LoRA adapter to serve under its own name, or as NAME=ADAPTER. Repeatable. With --update, it replaces the
        whole list, and NAME alone keeps an adapter that the model has.
    update
        Keep the options and the engine's arguments that this command does not name.
    unset
        With --update: reset an option, such as gpus, or remove one variable or argument of the engine, such as
        env.DEBUG or engine.temp. Repeatable.
    file
        Read further options from a job file.
    owner
        For an admin: update the job with which this owner serves the model. The job stays theirs.
    target
        remote submits to a daemon. local runs the model here in the foreground. Default: remote if there is a daemon.
    wait
        Wait up to this long, such as 30m, for the model to be ready. On a timeout, exit with 124.
    detach
        Print the job's id and return.
    dry_run
        Show the memory arithmetic and the equivalent job file, without submitting.
    json
        Print JSON.
    """
    if unset and not update:
        raise InvalidRequest("--unset needs --update", hint="add --update")
    keys = given_keys(options) | flags_turned_off(options)
    wait_seconds = wait_seconds_of(wait, detach=detach)
    if file is not None:
        keys = with_file(file, keys)
    given = python_arguments(keys) | ({"check": check} if (check := check_keys(keys)) else {})
    adapters = [(name or None, adapter) for name, _, adapter in (each.rpartition("=") for each in lora)]
    request = model_request(
        source,
        engine,
        adapters,
        arguments,
        given,
        "cli",
        families=families,
        update=True,
        merge=update,
        unset=unset,
        owner=owner,
    )
    if is_local(target, connection, detach=detach):
        if owner is not None:
            raise InvalidRequest("--owner needs a cluster, but this model would run locally", hint="remove the option")
        if update:
            note("note: a model without a daemon has no earlier options for --update to keep")
        return _serve_locally(without_update(request), connection, wait_seconds, dry_run=dry_run, json=json)
    _warn_of_early_upload(request)
    client = connection.client()
    if dry_run:
        return _print_plan(_plan_of_dry_run(client, request, wait_seconds), json=json)
    plan = planned(client, replace(request, will_submit=True), wait_seconds)
    _note_plan(plan)
    if plan.get("service"):
        on_cluster.serve_again(client, request.job(plan), plan, wait_seconds, detach=detach, json=json)
        return 0
    follow = partial(on_cluster.follow, plan=plan, wait_seconds=wait_seconds, json=json)
    return submit_request(
        request.job(plan), connection, client, wait_seconds, detach=detach, json=json, follow_start=follow
    )


add_job_options(serve, unlisted=UNLISTED, default_texts=DEFAULTS)


def _serve_locally(
    request: ModelRequest, connection: Connection, wait_seconds: float | None, *, dry_run: bool, json: bool
) -> int:
    if (nodes := request.body["options"].get("nodes") or 1) > 1:
        hint = "start a daemon with `gpulayer up`, or remove the option"
        raise InvalidRequest(f"--nodes {nodes} needs a cluster, but this model would run locally", hint=hint)
    with local_client(connection, needs_engine=True) as private:
        plan = planned(private, request, wait_seconds)
    if dry_run:
        return _print_plan(plan, json=json)
    if without_daemon.show_if_running(connection, plan, wait_seconds, json=json):
        return 0
    _note_plan(plan)
    follow = partial(without_daemon.follow, connection=connection, plan=plan, json=json)
    return submit_request(
        request.job(plan), connection, None, wait_seconds, detach=False, json=json, follow_start=follow
    )


def _warn_of_early_upload(request: ModelRequest) -> None:
    options = request.body["options"]
    awaited = options.get("after") or options.get("after_any")
    if awaited and any("facts" in source for source in (request.body, *request.body["lora"])):
        job = awaited[0].partition(":")[0]
        note(f"warning: the local files are uploaded as they are now, and not after {job}")
        note(f"hint: to serve what that job writes, name it as {job}:PATH")


def _note_plan(plan: ModelPlanJson) -> None:
    note(plan["explanation"][0])
    for text in plan["notes"]:
        note(f"note: {text}")


def _plan_of_dry_run(client: Client, request: ModelRequest, wait_seconds: float | None) -> ModelPlanJson:
    """Return a plan with its arithmetic, and note what the command would do to a job that exists."""
    try:
        plan = planned(client, request, 0.0)
    except Refused as error:
        if "merge" in request.body:
            raise
        # If the model itself is refused, this raises the error again.
        plan = planned(client, without_update(request), wait_seconds)
        if error.code != "hub_rate_limited":
            note(f"warning: {error.message}")
        return plan
    if (service := plan.get("service")) is None:
        return plan
    if service["changes"]:
        on_cluster.note_changes(service, "it would update")
    if not service["keeps_plan"] or "merge" in request.body:
        return plan
    for text in plan["notes"]:
        note(f"note: {text}")
    note(f"note: {service['name']} would keep its plan; this is the one that a new job would get")
    return planned(client, without_update(request), wait_seconds) | {"service": service}


def _print_plan(plan: ModelPlanJson, *, json: bool) -> int:
    for text in plan["notes"]:
        note(f"note: {text}")
    if json:
        print_json({**plan, **lacks_json(plan)})
        return 0
    for line in (
        *(f"# {each}" for each in plan["explanation"]),
        *tomlkit.dumps({"service": True} | job_file_of(plan["spec"], bundle=".")).splitlines(),
    ):
        print_line(line)
    return 0
