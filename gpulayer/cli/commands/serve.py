"""gpulayer serve: plan the job for a model, submit it, and show how to call it."""

from __future__ import annotations

import json as jsonlib
import shlex
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Group, Parameter

from gpulayer.cli.check_options import check_keys
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.job_options import add_job_options, given_keys, python_arguments
from gpulayer.cli.model_access import ModelAccess, access_to
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.submission import is_local, submit_request, wait_seconds_of
from gpulayer.client.model_calls import model_request
from gpulayer.client.sync import Client
from gpulayer.model.errors import InvalidRequest

if TYPE_CHECKING:
    from gpulayer.wire.api.jobs import JobStatusJson
    from gpulayer.wire.api.responses.models import ModelPlanJson

_OWN = Parameter(group=Group("Model", sort_key=-1))
_EXAMPLES: Mapping[str, tuple[str, Mapping[str, object]]] = {
    "chat": ("chat/completions", {"messages": [{"role": "user", "content": "Hello!"}], "max_tokens": 50}),
    "completion": ("completions", {"prompt": "Once upon a time", "max_tokens": 50}),
    "embedding": ("embeddings", {"input": "Hello!"}),
    "rerank": ("rerank", {"query": "a pet", "documents": ["a cat", "a car"]}),
}


def serve(
    source: Annotated[str, _OWN, Parameter(name="MODEL")],
    /,
    *arguments: Annotated[str, _OWN],
    engine: Annotated[str | None, _OWN] = None,
    lora: Annotated[tuple[str, ...], _OWN] = (),
    file: Annotated[str | None, _OWN] = None,
    target: Annotated[Literal["remote", "local"] | None, _OWN] = None,
    wait: Annotated[str | None, _OWN] = None,
    detach: Annotated[bool, _OWN] = False,
    dry_run: Annotated[bool, _OWN] = False,
    json: Annotated[bool, _OWN] = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Serve a model: gpulayer serve MODEL [options] [-- ENGINE ARGUMENTS]

    It chooses the engine, the GPUs and the context length, and submits a service that scales from zero. When the model
    is ready, it prints a request for it. Every option of submit overrides the choice.

    Parameters
    ----------
    source
        ORG/NAME[@REVISION] on the hub, ORG/NAME:Q4_K_M for one GGUF quantization, or a local directory or GGUF file.
    arguments
        Further arguments of the engine, after --.
    engine
        vllm, sglang, llama.cpp, transformers, sentence-transformers, or a .toml file that declares an engine.
    lora
        A LoRA adapter to serve under its own name, or as NAME=ADAPTER. Repeatable.
    file
        Read further options from a job file.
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
    keys, wait_seconds = given_keys(options), wait_seconds_of(wait, detach=detach)
    if file is not None:
        from gpulayer.cli.job_file import with_file

        keys = with_file(file, keys)
    given = python_arguments(keys) | ({"check": check} if (check := check_keys(keys)) else {})
    adapters = [(name or None, adapter) for name, _, adapter in (each.rpartition("=") for each in lora)]
    request = model_request(source, engine, adapters, arguments, given, "cli")
    client = None if is_local(target, connection, detach=detach) else connection.client()
    if client is None and (nodes := request.body["options"].get("nodes") or 1) > 1:
        hint = "start a daemon with `gpulayer up`, or remove the option"
        raise InvalidRequest(f"--nodes {nodes} needs a cluster, but this model would run locally", hint=hint)
    if client is None:
        from gpulayer.cli.local_run import local_client

        with local_client(connection, needs_engine=True) as private:
            plan = private.plan_model(request)
    else:
        plan = client.plan_model(request)
    for line in plan["explanation"][: 0 if dry_run else 1] + [f"note: {each}" for each in plan["notes"]]:
        note(line)
    if dry_run:
        return _print_plan(plan, json=json)
    on_ready: Callable[[JobStatusJson], None] = partial(_print_access, client, plan, json=json)
    return submit_request(
        request.job(plan), connection, client, wait_seconds, detach=detach, json=json, on_ready=on_ready
    )


add_job_options(serve)


def _print_access(client: Client | None, plan: ModelPlanJson, status: JobStatusJson, *, json: bool) -> None:
    if client is None:
        access = ModelAccess(f"http://{status['replicas'][0]['endpoint']}/v1")
    else:
        access = access_to(client, status["name"], label="gpulayer serve")
    if json:
        found = {"id": status["id"], "name": status["name"], "base_url": access.base_url, "key": access.key}
        print_json(found | {key: plan[key] for key in ("model", "engine", "task")})
        return
    route, body = _EXAMPLES[plan["task"]]
    curl = ["curl", f"$OPENAI_BASE_URL/{route}", "-H 'Content-Type: application/json'"]
    curl += ['-H "Authorization: Bearer $OPENAI_API_KEY"'] if access.key or access.problem else []
    curl += [f"--cacert {shlex.quote(access.save_authority())}"] if access.authority else []
    note(
        f"{plan['model']} is ready at {access.base_url}" + ("" if client is None else f", as the job {status['name']}")
    )
    if access.problem:
        note(f"note: {access.problem}; put it in OPENAI_API_KEY")
    key = "" if access.problem else f" OPENAI_API_KEY={access.key or 'unused'}"
    print_line(f"export OPENAI_BASE_URL={shlex.quote(access.base_url)}{key}")
    print_line(" ".join([*curl, "-d", shlex.quote(jsonlib.dumps({"model": plan["model"], **body}))]))


def _print_plan(plan: ModelPlanJson, *, json: bool) -> int:
    if json:
        print_json(plan)
        return 0
    import tomlkit

    from gpulayer.cli.job_file import job_file_of

    for line in (
        *(f"# {each}" for each in plan["explanation"]),
        *tomlkit.dumps({"service": True} | job_file_of(plan["spec"], bundle=".")).splitlines(),
    ):
        print_line(line)
    return 0
