"""Describe a model to serve with `model(…)`, and the calls about models and weights.

Every client imports this module, so it loads the job model only when that is needed.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from msgspec import Struct, to_builtins

from gpulayer.client.methods.calls import Call, document, local_among, post
from gpulayer.model.errors import InvalidRequest, NotFound, Refused
from gpulayer.system.files import is_rooted
lazy from gpulayer.client.requests import JobRequest, changes_of
lazy from gpulayer.client.validation import bundle_source, path
lazy from gpulayer.files.serving.local_models import describe_local
lazy from gpulayer.files.toml import read_toml
lazy from gpulayer.files.weights.weight_scan import reference_of
lazy from gpulayer.model.jobs.declarations import OPTIONS
lazy from gpulayer.model.jobs.options import Surface
lazy from gpulayer.model.serving.model_names import parse_model_name, served_name
lazy from gpulayer.model.trees.job_paths import WILL_SUBMIT_HEADER, has_short_form, is_job_path
lazy from gpulayer.wire.api.job_spec import spec_from_json
lazy from gpulayer.wire.api.responses.models import (
    ModelPlanJson,
    PulledJson,
    RemovedWeightsJson,
    ServedModelJson,
    WeightsJson,
)
lazy from gpulayer.wire.options.arguments import text, texts

_Path = str | os.PathLike[str]


class ModelRequest(Struct, frozen=True, kw_only=True):
    """A model to serve, from `model(…)`. The cluster turns it into a job."""

    body: Mapping[str, Any]
    """Of POST /v1/model-plans."""
    bundle: str | None = None
    """The absolute path of the directory to ship."""
    will_submit: bool = False
    """The plan is carried out next, so the cluster can record that its training has failed."""
    notes: tuple[str, ...] = ()
    """About the local files. They precede the notes of the plan."""

    def __repr__(self) -> str:
        # Omit the options, whose environment may hold secrets.
        return f"<ModelRequest {self.body['model']}>"

    def job(self, plan: ModelPlanJson) -> JobRequest:
        """Return the job that `client.plan_model` has planned for this request."""
        bundle = None if self.bundle is None else bundle_source(self.bundle)
        return JobRequest(spec=spec_from_json(plan["spec"]), is_named=True, bundle=bundle)


@contextmanager
def hinting_at_update(request: JobRequest | ModelRequest) -> Iterator[None]:
    """The daemon's hint for a name that is in use is meant for `gpulayer submit`."""
    try:
        yield
    except Refused as error:
        is_new_model = isinstance(request, ModelRequest) and not request.body.get("update")
        if is_new_model and error.field in ("name", "model"):
            error.hint = "if that model is yours, pass update=True to gl.model; otherwise choose another name"
        raise


def update_for(service: ServedModelJson, request: JobRequest) -> dict[str, Any] | None:
    """Return the arguments of `Job.update` that bring a served model in line with its plan, or None if it is."""
    has_local_files = request.bundle is not None or bool(local_among(request.spec.requirements.weights))
    if not service["changes"] and not has_local_files:
        return None
    replicas = {} if request.spec.is_autoscaled else {"replicas": request.spec.replicas}
    return {"request": request, "revision": service["revision"], **replicas}


def model(
    source: _Path,
    /,
    *,
    engine: _Path | None = None,
    lora: Mapping[str, _Path] | Iterable[_Path] = (),
    arguments: Sequence[str] = (),
    families: _Path | None = None,
    update: bool = False,
    merge: bool = False,
    unset: Sequence[str] = (),
    owner: str | None = None,
    **options: Any,
) -> ModelRequest:
    """Describe a model to serve. `client.submit` chooses its engine, GPUs and context, as `gpulayer serve` does.

    - `source` is "ORG/NAME[@REVISION][:QUANTIZATION]" on the hub, its address there, or the path of a directory or a
      GGUF file. "JOB:PATH" waits for that job, and serves its files.
    - `engine` is "NAME[==VERSION][:SOURCE]", or a .toml file that declares one. `arguments` are passed to it.
    - `families` is a .toml file that describes further families of models.
    - `lora` lists adapters, or maps the names under which they are served to them.
    - With `update`, a submit returns the job with which you already serve the model, and updates it if the request has
      changed. Otherwise that job's name is in use. An admin updates another person's job by naming its `owner`.
    - `merge` is an `update` that changes only what you name, as `gpulayer serve --update` does. With it, `unset`
      removes settings, such as "min-replicas", "env.DEBUG" or "engine.temp".
    - Any argument of `service(…)` overrides the plan.
    """
    known = {each.python for each in OPTIONS.values()}
    for key in options.keys() - known:
        raise TypeError(f"model() got an unexpected keyword argument {key!r}")
    several = [lora] if isinstance(lora, str | os.PathLike) else lora
    adapters = list(lora.items()) if isinstance(lora, Mapping) else [(None, each) for each in several]
    return model_request(
        source,
        engine,
        adapters,
        arguments,
        options,
        families=families,
        update=update,
        merge=merge,
        unset=unset,
        owner=owner,
    )


def model_request(
    source: _Path,
    engine: _Path | None,
    adapters: Iterable[tuple[str | None, _Path]],
    arguments: Sequence[str],
    options: Mapping[str, Any],
    surface: Surface = "python",
    *,
    families: _Path | None = None,
    update: bool = False,
    merge: bool = False,
    unset: Sequence[str] = (),
    owner: str | None = None,
) -> ModelRequest:
    notes: list[str] = []
    body = {
        **_source("model", source, notes),
        **({} if engine is None else _engine(path("engine", engine))),
        "lora": [_adapter(name, each, notes) for name, each in adapters],
        "arguments": list(texts("arguments", arguments, "an argument", '["--dtype", "half"]')),
        "options": changes_of(options, surface),
    }
    if families is not None and (tables := _families(path("families", families))):
        body["families"] = tables
    if update or merge:
        body["update"] = True
    if merge:
        body["merge"] = True
    if unset:
        body["unset"] = list(texts("unset", unset, "a setting", '["engine.temp"]'))
    if owner is not None:
        body["owner"] = owner
    bundle = bundle_source(options["bundle"]).directory if options.get("bundle") else None
    return ModelRequest(body=body, bundle=bundle, notes=tuple(notes))


def _is_path(source: _Path) -> bool:
    if not isinstance(source, str):
        return True
    return is_rooted(source) or source.startswith((".", "~", "file://")) or os.path.exists(source)


def _adapter(name: str | None, source: _Path, notes: list[str]) -> dict[str, Any]:
    described = _source("lora", source, notes)
    return described | {"name": name or described.get("name")}


def _source(key: str, source: _Path, notes: list[str]) -> dict[str, Any]:
    """Describe a local model here, because the cluster cannot read it. Append to `notes`."""
    if not _is_path(source):
        return {"model": _remote_model(key, text(key, source))}
    given = path(key, source)
    try:
        found = describe_local(given)
    except InvalidRequest as error:
        raise InvalidRequest(
            f"{given}: {error.message.removeprefix('weights: ')}", hint=error.hint, field=key
        ) from None
    if found.note:
        notes.append(found.note)
    return {"model": found.reference, "facts": to_builtins(found.facts)} | ({"name": found.name} if found.name else {})


def _remote_model(key: str, text: str) -> str:
    try:
        return str(parse_model_name(text, key))
    except InvalidRequest:
        if has_short_form(text) or is_job_path(text):
            return text  # only the cluster knows whether there is such a job
        raise


def _engine(name: str) -> dict[str, Any]:
    if not name.lower().endswith(".toml"):
        return {"engine": name}
    return {"declaration": {"name": "custom", **to_builtins(dict(read_toml(name, "engine").table), enc_hook=float)}}


def _families(name: str) -> list[Any]:
    table = read_toml(name, "families").table
    found = table.get("family", [])
    is_array_of_tables = isinstance(found, list) and all(isinstance(each, dict) for each in found)
    if table.keys() - {"family"} or not is_array_of_tables:
        hint = "begin each family with the line [[family]]; see docs/reference/models.md"
        raise InvalidRequest(f"{name}: it may have only [[family]] tables", hint=hint, field="families")
    return list(to_builtins(found, enc_hook=float))


def plan_model(self: object, request: ModelRequest) -> Call[ModelPlanJson]:
    """Return the `spec` of the job that would serve a model, with an `explanation` and `notes`. Nothing is changed."""

    def read(response: Any) -> Any:
        return document(response) | {"notes": [*request.notes, *response["notes"]]}

    headers = {WILL_SUBMIT_HEADER: "1"} if request.will_submit else {}
    return Call(method="POST", path="/v1/model-plans", body=request.body, headers=headers, read=read)


def job_of_model(text: str) -> Call[str]:
    """Return the id of the job that serves a model, or else of the one that served it last. Raises NotFound."""
    name = served_name(text)

    def read(overview: Any) -> str:
        jobs = [job for job in overview["jobs"].values() if name in (job.get("gateway") or {}).get("models", ())]
        if not jobs:
            hint = "use the name or id of a job; gpulayer job list shows them"
            raise NotFound(f"no job is named {text!r:.120} or serves such a model", hint=hint)
        return str(max(jobs, key=lambda job: (job["ended_at_utc"] is None, job["submitted_at_utc"]))["id"])

    return Call(path="/v1/overview", read=read)


def weights(self: object) -> Call[list[WeightsJson]]:
    """List the weights that nodes hold or are fetching, with their `nodes`, `jobs` and `transfers`."""
    return Call(path="/v1/weights", read=lambda response: response["weights"])


def pull_weights(self: object, source: _Path, nodes: str | Iterable[str] = ()) -> Call[PulledJson]:
    """Begin to fetch "hf://ORG/NAME" or a local directory to these nodes, or to all. `weights()` shows the progress."""
    reference = reference_of(path("source", source))
    body = {"reference": reference, "nodes": texts("nodes", nodes, "a name", '"gpu1"')}
    return Call(
        method="POST", path="/v1/weights/pull", body=body, read=document, local_weights=local_among([reference])
    )


def remove_weights(self: object, name: str) -> Call[RemovedWeightsJson]:
    """Delete the weights with this name or reference from every node. Raises Refused if a live job uses them."""
    return post("/v1/weights/remove", {"name": name})
