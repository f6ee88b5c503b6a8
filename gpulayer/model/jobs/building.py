"""Build the specification of a new job from the options that its request gives."""

from collections.abc import Mapping
from itertools import chain
from typing import Any

import msgspec

from gpulayer.model.ids import name_from_command
from gpulayer.model.jobs.batch import indices_of
from gpulayer.model.jobs.declarations import OPTIONS, JobKind
from gpulayer.model.jobs.image import has_program, repository_of
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import LABEL_CHARS_MAX, LABELS_MAX, PATH_BYTES_MAX, TOGETHER_MAX, VENDOR_CHARS_MAX
from gpulayer.model.jobs.options import InvalidOption, Setting
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.jobs.secret import PLACEHOLDERS_MAX, uses_secret

_BATCH_DEFAULTS = {
    name: each.batch_default for name, each in OPTIONS.items() if each.batch_default is not msgspec.UNSET
}


def build_spec(kind: JobKind, values: Mapping[str, Any]) -> JobSpec:
    """Build a specification from option values by field name. Missing options get the default of this kind of job."""
    given = dict(values)
    if kind == "batch":
        given = _BATCH_DEFAULTS | given
        given["port"] = given["has_batch_ports"] = _asks_for_ports(values)
        _derive_for_batch(given)
    needs = {name: given.pop(name) for name in values if OPTIONS[name].part}
    secrets = given.get("secrets", ())
    filled = [name for name, value in given.get("env", ()) if uses_secret(value, secrets)]
    if needs.get("image"):
        # A shell exports these in the container. It would refuse any other name, and quote the secret in its error.
        filled = [name for name in filled if name.isascii() and name.isidentifier()]
    given["env_with_secrets"] = tuple(filled)
    spec = JobSpec(kind=kind, requirements=Requirements(**needs), **given)
    _validate_request(spec)
    return spec


def with_same_values(spec: JobSpec, before: JobSpec) -> JobSpec:
    """Keep unchanged variables as they were. An old revision's program may expand `${VAR}` itself."""
    if spec.env_with_secrets and (spec.env, spec.secrets) == (before.env, before.secrets):
        return msgspec.structs.replace(spec, env_with_secrets=before.env_with_secrets)
    return spec


def _asks_for_ports(values: Mapping[str, Any]) -> bool:
    """A batch's complete specification always has `ports`, which is 1 also if `port` is false."""
    if "port" not in values:
        return "ports" in values
    return bool(values["port"] or values.get("ports", 1) > 1)


def _derive_for_batch(given: dict[str, Any]) -> None:
    """Set the values that a batch's other options imply."""
    is_gang = 1 <= (given.get("nodes") or 0) <= TOGETHER_MAX
    if is_gang and given.get("replicas", 1) == 1:
        given["replicas"] = given["nodes"]
    if given.get("indices") is not None and given.get("completions") is None:
        given["completions"] = indices_of(given["indices"], OPTIONS["indices"])[-1]
    if given.get("checkpoint_every_seconds") is not None and not given["retry_max_attempts"]:
        given["retry_max_attempts"] = OPTIONS["retry_max_attempts"].default  # the copies are for a lost host


def _validate_request(spec: JobSpec) -> None:
    """Apply the rules for new specifications. JobSpec cannot, because stored jobs may break them."""
    name, separator, _ = "".join(spec.argv[:1]).partition("=")
    if separator and name.isidentifier():
        problem = ": it starts with the variable {name:.80}, and no shell runs it"
        example = Setting(OPTIONS["env"], {name[:80]: "VALUE"})
        hint = "set the variable with {example}, or store a credential with gpulayer secret set"
        raise InvalidOption(OPTIONS["argv"], problem, hint=hint, name=name, example=example)
    labels = spec.requirements.labels
    placeholders = sum(value.count("${") for _, value in spec.env if uses_secret(value, spec.secrets))
    for field, what, size, most in (
        ("env", "references in variables that use secrets", placeholders, PLACEHOLDERS_MAX),
        ("labels", "labels", len(labels), LABELS_MAX),
        ("labels", "characters in a key or value", max(map(len, chain(*labels)), default=0), LABEL_CHARS_MAX),
        ("vendor", "characters", len(spec.requirements.vendor or ""), VENDOR_CHARS_MAX),
        ("workdir", "bytes", len((spec.workdir or "").encode()), PATH_BYTES_MAX),
    ):
        if size > most:
            raise InvalidOption(OPTIONS[field], f": {size} {what} are too many", hint=f"use at most {most}")


def derived_name(argv: tuple[str, ...], image: str | None) -> str:
    """Return the name of a job that was given none: its program's, or else its image's."""
    return name_from_command(argv if image is None or has_program(argv) else (repository_of(image),))
