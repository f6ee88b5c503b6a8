"""Define the request for a model's plan, and validate its engine and its options."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.http.caller import Caller
from gpulayer.api.serving.model_parts import ModelSource, local_part
from gpulayer.core.serving.builds import NamedEngine, parse_engine
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.model_job import TRUST_OPTION
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.job import JobSpec
from gpulayer.wire.api.description import Owner
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.model_specs import overridden, without_same
from gpulayer.wire.api.schema import doc

ADAPTERS_MAX = 16


class ModelPlanRequestBody(ModelSource, frozen=True):
    engine: Annotated[
        str | None, doc("A built-in engine: NAME[==VERSION][:SOURCE], from installed, image, wheels or release.")
    ] = None
    declaration: Annotated[dict[str, Any] | None, doc("Another engine, with the keys of its TOML file.")] = None
    lora: Annotated[tuple[ModelSource, ...], Meta(min_length=0, max_length=ADAPTERS_MAX), doc("LoRA adapters.")] = ()
    arguments: Annotated[
        tuple[str, ...], Meta(min_length=0, max_length=1000), doc("Further arguments of the engine.")
    ] = ()
    families: Annotated[
        tuple[dict[str, Any], ...],
        Meta(min_length=0, max_length=100),
        doc("Further model families, with the keys of their TOML file. They precede the built-in ones."),
    ] = ()
    options: Annotated[dict[str, Any], doc("Keys of a job's specification, which override the plan.")] = msgspec.field(
        default_factory=dict
    )
    update: Annotated[bool, doc("If the caller already serves the model, plan the update of that job.")] = False
    owner: Annotated[Owner | None, doc("With `update`, for an admin: update this owner's job instead.")] = None
    merge: Annotated[bool, doc("With `update`: the job keeps the settings that this request does not name.")] = False
    unset: Annotated[
        tuple[str, ...],
        Meta(min_length=0, max_length=1000),
        doc("With `merge`: the settings to remove, such as min-replicas, env.DEBUG or engine.temp."),
    ] = ()

    @property
    def with_code(self) -> bool:
        return TRUST_OPTION in self.arguments

    def local_references(self) -> list[str]:
        """Return the weights on the client's machine, in the order in which the job has them."""
        found = [local_part(self, with_code=self.with_code).reference] if self.is_on_client else []
        found += [local_part(each).reference for each in self.lora if each.is_on_client]
        return found + [each for each in self.options.get("weights") or () if each.startswith("file://")]


def as_body(request: Json) -> ModelPlanRequestBody:
    """Validate a request that was merged from several. Raises InvalidRequest."""
    try:
        return msgspec.convert(request, ModelPlanRequestBody)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the merged request is invalid: {error}", hint="serve it without --update") from None


def engine_in(body: ModelPlanRequestBody) -> NamedEngine:
    """Return the engine that the request declares or names, if any. Raises InvalidRequest."""
    if body.declaration is not None:
        try:
            return NamedEngine(msgspec.convert(body.declaration, Engine))
        except msgspec.ValidationError as error:
            raise InvalidRequest(
                f"engine: {error}", hint="see docs/reference/engines.md for the keys", field="engine"
            ) from None
    return NamedEngine() if body.engine is None else parse_engine(body.engine)


def given_in(body: ModelPlanRequestBody, caller: Caller) -> JobSpec:
    """Return a job that has only the request's options. Raises InvalidRequest."""
    return for_user(job_with_options(without_same(body.options)), caller)


def job_with_options(options: dict[str, Any]) -> JobSpec:
    """Validate the options in a job that accepts any of them."""
    gpus = 0 if options.get("accelerator") == "cpu" else 1
    usual = {"kind": "service", "command": ["sh"], "gpus": gpus, "expose": True, "check": {"path": "/"}}
    return spec_from_json(overridden(usual | {"max_replicas": 1}, options))
