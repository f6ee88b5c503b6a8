"""Find the job that `serve --update` means, and record in a plan what such an update needs to know."""

import hashlib
import re
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from gpulayer.api.serving.model_parts import ModelSource, local_part
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.engine_arguments import names_in, without_options
from gpulayer.model.serving.model_facts import deciding_facts
from gpulayer.model.serving.model_names import ModelName, parse_model_name
from gpulayer.model.serving.ollama_names import former_repository
from gpulayer.model.serving.plan_record import VARIABLE, Given, PlanRecord, record_in
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.weights import parse_reference
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_to_json
from gpulayer.wire.api.model_settings import CHOSEN_KEYS, INPUT_KEYS, adapter_count, main_file_of, script_of
from gpulayer.wire.api.model_specs import chosen_in
from gpulayer.wire.api.model_updates import source_of

# The record is a variable, and the kernel takes 128 KiB for each.
_INPUT_BYTES_MAX = 32 * 1024
_SPLIT = re.compile(r"-\d{5}-of-\d{5}")


def given_record(request: Json, planned: Json, spec: JobSpec, adapters: Sequence[str]) -> Given:
    """`planned` is the job without the request's options, and `spec` has them."""
    inputs = {key: request[key] for key in INPUT_KEYS if request[key]}
    present = spec_to_json(spec)
    named = {key: value for key, value in request["options"].items() if key in CHOSEN_KEYS}
    of_user = names_in(request["arguments"])
    if "served-model-name" in of_user:
        named["model"] = present["model"]
    return Given(
        inputs=inputs if len(msgspec.json.encode(inputs)) <= _INPUT_BYTES_MAX else None,
        chosen=chosen_in(spec),
        named=named,
        adapters=tuple(adapters),
        planned_arguments=tuple(without_options(planned["command"][4:], of_user)),
        env=planned["env"],
        check=planned["check"],
        source=_digest(request["model"]),
        facts=_digest(deciding_facts(request["facts"])),
        script=_digest(script_of(spec)),
    )


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:12]


def job_called(own: Sequence[Job], word: str) -> Job | None:
    """Return the job that has this short name, in place of a model's."""
    if "/" in word or ":" in word:
        return None
    return next((job for job in own if word in (job.name, *job.spec.models)), None)


def job_to_merge(own: Sequence[Job], source: ModelSource, name: str | None, usual_name: str) -> Job | None:
    """Return the named job, or else the one that serves the model. Raises Refused if several do."""
    if name is not None:
        return next((job for job in own if job.name == name), None)
    copies = {job.name: job for job in own if serves(job.spec, source)}
    if usual_name in copies:
        return copies[usual_name]
    if len(copies) > 1:
        message = f"{len(copies)} of your jobs serve this model: {', '.join(sorted(copies))}"
        raise Refused(message, hint="choose one with gpulayer serve --update --name JOB")
    return next(iter(copies.values()), None)


def serves(spec: JobSpec, source: ModelSource) -> bool:
    """Return whether the job has this model, in any revision."""
    stored = parse_reference(spec.requirements.weights[0])
    file = main_file_of(spec)
    if not source.is_local:
        name = _name_in(spec, source)
        quantization = rf"(?<![a-z0-9]){re.escape(_SPLIT.sub('', name.quantization))}(?!\w)"
        has_file = not name.quantization or re.search(quantization, _SPLIT.sub("", file), re.IGNORECASE) is not None
        return (stored.scheme, stored.name) == ("hf", name.repository) and has_file
    part = local_part(source)
    if stored.scheme != "upload" or part.facts.main_file != file:
        return False
    record = record_in(dict(spec.env))
    if record is not None and record.given is not None and record.given.source:
        return record.given.source == _digest(source.model)
    return bool(file) or stored.name.rpartition("/")[2] == part.name


def _name_in(spec: JobSpec, source: ModelSource) -> ModelName:
    """A tag that Ollama has moved means the model that the job has, so that a change of options swaps no weights."""
    name = parse_model_name(source.model)
    stored = parse_reference(spec.requirements.weights[0])
    if stored.scheme == "hf" and stored.name == former_repository(name.alias):
        return name._replace(repository=stored.name, quantization="")
    return name


def completed_source(spec: JobSpec, record: PlanRecord, source: ModelSource) -> str:
    """Return the model with the job's revision and quantization, unless the request names them."""
    if source.is_local or not record.sources:
        return source.model
    name = _name_in(spec, source)
    revision = name.revision or record.sources[0].partition("@")[2]
    quantization = name.quantization or _SPLIT.sub("", main_file_of(spec))
    return str(name._replace(revision=revision, quantization=quantization, alias=""))


def is_same_version(record: PlanRecord, source: ModelSource) -> bool:
    if source.is_local:
        return record.given is None or record.given.facts == _digest(deciding_facts(source.facts))
    name = parse_model_name(source.model)
    return not name.patterns and (not name.revision or source_of(name) in record.sources)


def with_stored_weights(planned: Json, job: Job, earlier: PlanRecord) -> Json:
    """Return a specification that was planned from the job's upload, with that upload and the record of its origin."""
    record = record_in(planned["env"])
    assert record is not None
    assert record.given is not None
    # A later `serve PATH --update` recognizes the job by these.
    origin = earlier.given or Given()
    record = replace(record, given=replace(record.given, source=origin.source, facts=origin.facts))
    weights = [job.spec.requirements.weights[0], *planned["weights"][1:]]
    return planned | {"weights": weights, "env": planned["env"] | {VARIABLE: record.encoded()}}


def require_known_inputs(job: Job, record: PlanRecord, request: Json) -> None:
    """Refuse a new plan that would silently lose a part of the job."""
    given = record.given
    has_fallen_back = record.builds is not None and record.builds.has_fallen_back
    if given is not None and not has_fallen_back and given.script != _digest(script_of(job.spec)):
        hint = f"change it with gpulayer job update {job.name}, or serve it without --update"
        raise Refused(f"{job.name} has a command of your own, which a new plan would replace", hint=hint)
    if given is not None and given.inputs is not None:
        return
    missing = []
    if record.engine not in BUILT_IN and not (request["engine"] or request["declaration"]):
        missing.append("engine")
    if adapter_count(job.spec, record) and not request["lora"]:
        missing.append("lora")
    if flags := " and ".join(f"--{flag}" for flag in missing if flag not in request["unset"]):
        raise Refused(f"the plan of {job.name} has not recorded its {flags}", hint=f"add {flags} to this command")
