"""Plan a model whose files another job has produced, from the request that its placeholder has recorded."""

import posixpath
import re
from collections.abc import Awaitable, Callable

import msgspec
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.serving.model_parts import ModelSource, local_part
from gpulayer.api.serving.model_plans import plan_request
from gpulayer.api.serving.model_requests import ModelPlanRequestBody
from gpulayer.api.serving.stored_models import describe_stored
from gpulayer.api.weights.weight_sets import manifest_of
from gpulayer.model.errors import Refused
from gpulayer.model.serving.plan_record import BASE_SUFFIX, VARIABLE, record_in
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import is_job_path, parse_job_path
from gpulayer.model.trees.weights import key_of, parse_reference
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.model_updates import request_digest
from gpulayer.wire.api.request_structs import from_document
from gpulayer.wire.peer.weights import ImportReport

_ON_HUB = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_IN_HUB_CACHE = re.compile(r".*/models--([^/]+)/snapshots/([0-9a-f]{40})/?")


class WaitingModel:
    def __init__(
        self, node: NodeFacade, job: Job, import_model: Callable[[str, bool], Awaitable[ImportReport]]
    ) -> None:
        """`import_model` takes a job:// reference, and whether the model's code is wanted."""
        assert job.pending is not None
        self._node = node
        self._job = job
        self._placeholder = job.pending.spec
        self._import_model = import_model
        self._uploads: dict[str, str] = {}
        """By the references that the plan has in their place."""
        self._received_models: dict[str, str] = {}

    async def plan(self, request: Json, changes: Json) -> tuple[Json, list[str]]:
        """Return the model's specification, and the plan's notes. Raises GpulayerError.

        `changes` override the request's options.
        """
        job = self._job
        body = from_document(ModelPlanRequestBody, request)
        uploaded = [reference for reference in self._placeholder.requirements.weights if not is_job_path(reference)]
        self._uploads = dict(zip(body.local_references(), uploaded, strict=False))
        options = body.options | changes | {"name": job.name}
        options.pop("bundle", None)
        if self._placeholder.bundle is not None:
            options["bundle"] = self._placeholder.bundle
        body = replace(
            body,
            facts=await self._facts_of(body, with_code=body.with_code),
            lora=tuple([replace(adapter, facts=await self._facts_of(adapter)) for adapter in body.lora]),
            options=options,
            update=not job.serving.is_placeholder,
            merge=body.merge and not job.serving.is_placeholder,
            owner=None,
        )
        name = self._placeholder.models[0]
        base = local_part(body).facts.adapter_of if is_job_path(body.model) else None
        if base is not None:
            body = await self._on_its_base(body, name, base)
        elif body.merge and is_job_path(body.model) and name + BASE_SUFFIX in job.spec.models:
            body = replace(body, unset=(*body.unset, "lora", "model"))  # the last training has left an adapter
        caller = Caller(
            role="submit" if job.spec.requirements.user is None else "user",
            name=job.owner,
            agent=job.agent,
            avoids_root=job.spec.requirements.avoids_root,
        )
        plan = await plan_request(self._node, caller, body)
        spec = plan["spec"]
        if base is not None and name not in spec["model"]:
            path = parse_job_path(body.lora[0].model)
            training = self._node.cluster.state.jobs.get(path.job)
            shown = path.shown(training.name if training else path.job)
            hint = f"use --engine vllm, or serve the base model with --lora {name}={shown}"
            raise Refused(f"{plan['engine']} cannot serve an adapter under a name of its own", hint=hint)
        spec["weights"] = [self._uploads.get(reference, reference) for reference in spec["weights"]]
        if not body.merge and (record := record_in(spec["env"])) is not None:
            # The same command then finds its plan, even when the other job's files have expired.
            spec["env"][VARIABLE] = replace(record, request=request_digest(request)).encoded()
        return spec, plan["notes"]

    async def _facts_of(self, source: ModelSource, *, with_code: bool = False) -> Json | None:
        if not is_job_path(source.model):
            return source.facts
        report = await self._import_model(source.model, with_code)
        self._received_models[source.model] = report.received_model
        facts: Json = msgspec.to_builtins(report.facts)
        self._uploads[local_part(replace(source, facts=facts), with_code=with_code).reference] = report.upload
        return facts

    async def _on_its_base(self, body: ModelPlanRequestBody, name: str, base_text: str) -> ModelPlanRequestBody:
        """Turn `serve ADAPTER` into `serve BASE --lora NAME=ADAPTER`."""
        base = await self._find_base(body, base_text)
        adapter = ModelSource(body.model, name, body.facts)
        options = body.options | {"model": [name + BASE_SUFFIX]}
        return replace(body, model=base.model, name=None, facts=base.facts, lora=(adapter, *body.lora), options=options)

    async def _find_base(self, body: ModelPlanRequestBody, text: str) -> ModelSource:
        """`text` is what the training has passed to `from_pretrained`."""
        path = parse_job_path(body.model)
        training = self._node.cluster.state.jobs[path.job]
        for reference in training.spec.requirements.weights:
            if not text.rstrip("/").endswith(f"/{key_of(reference)}"):
                continue
            parsed = parse_reference(reference)
            if parsed.scheme == "hf":
                return ModelSource(f"{parsed.name}@{parsed.revision}")
            facts = await describe_stored(self._node, await manifest_of(self._node, reference, ""), "")
            base = ModelSource(f"file:///{key_of(reference)}", None, msgspec.to_builtins(facts))
            self._uploads[local_part(base, with_code=body.with_code).reference] = reference
            return base
        if cached := _IN_HUB_CACHE.fullmatch(text):
            return ModelSource(f"{cached[1].replace('--', '/')}@{cached[2]}")
        # The path of the model that the training has received may look like a name on the hub.
        received = self._received_models[body.model]
        if _ON_HUB.fullmatch(text) and not (received and posixpath.normpath(text) == path.path):
            return ModelSource(text)
        shown = path.shown(training.name)
        hint = f"name its base model: gpulayer serve {received or 'BASE'} --lora {shown}"
        raise Refused(f"{shown} is a LoRA adapter, whose base model {text!r} the cluster cannot find", hint=hint)
