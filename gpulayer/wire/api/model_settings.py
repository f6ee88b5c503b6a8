"""Recover the settings that people have given a served model, and merge a request into them. Pure.

Settings have the form of a request for a plan, without the model: `options`, `arguments`, `engine` and so on. They are
read from the job, so they include each `job update`. The plan's record only tells which values were the plan's own.
Those are left out, and the next plan chooses them again.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import merged_references
from gpulayer.model.serving.engine_arguments import merge_arguments, name_of, names_in, options_in, without_options
from gpulayer.model.serving.fallback import builds_in
from gpulayer.model.serving.plan_record import BASE_SUFFIX, VARIABLE, Given, PlanRecord
from gpulayer.wire.api.description import short_json
from gpulayer.wire.api.fields import Json, merged, nearest
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from gpulayer.wire.api.model_updates import AUTOSCALING_KEYS, SCALING_KEYS

SIZE_KEYS = ("accelerator", "gpus", "gpu_model", "gpu_memory_mib", "memory_mib", "nodes")
BUILD_KEYS = ("cuda", "compute_capability", "software", "image")
CHOSEN_KEYS = (*SIZE_KEYS, *BUILD_KEYS, "spread", "cache", "model")
# The keys of a request that the job itself does not show.
INPUT_KEYS = ("engine", "declaration", "families", "lora")
_QUIET_VARIABLES = ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "VLLM_NO_USAGE_STATS", "DO_NOT_TRACK")
# Naming the first option removes the others, unless they are named too.
_DISPLACES = {
    "private": ("public", "shared", "expose_port"),
    "shared": ("private", "public"),
    "public": ("private", "shared"),
    "scale_down_after_seconds": ("keep_warm",),
    "min_replicas": ("replicas",),
    "max_replicas": ("replicas",),
}
_KEYS_BY_FLAG = {option.cli: option.json for option in OPTIONS.values() if option.updatable}


def script_of(spec: JobSpec) -> str:
    """Return the script of a planned command, `sh -c SCRIPT ENGINE ARGUMENT…`."""
    return spec.argv[2] if len(spec.argv) > 2 else ""


def main_file_of(spec: JobSpec) -> str:
    """Return the GGUF file that the engine loads, or the empty string."""
    found = re.search(r"""\$GPULAYER_WEIGHTS"('/[^']+'|/[\w@%+=:,./-]+)""", script_of(spec))
    return shlex.split(found[1])[0].removeprefix("/") if found else ""


def adapter_count(spec: JobSpec, record: PlanRecord) -> int:
    if record.given is not None:
        return len(record.given.adapters)
    used = [reference for index, reference in enumerate(spec.requirements.weights) if index and _is_used(spec, index)]
    return sum(not _is_software(reference) for reference in used)


def _is_used(spec: JobSpec, index: int) -> bool:
    return re.search(rf"GPULAYER_WEIGHTS_{index}\b", script_of(spec)) is not None


def _is_software(reference: str) -> bool:
    return not reference.startswith(("hf://", "upload://")) or reference.endswith("#*.py")


def settings_of(spec: JobSpec, record: PlanRecord) -> Json:
    given = record.given or _presumed(spec, record)
    options = {key: value for key, value in short_json(spec).items() if key not in (*CHOSEN_KEYS, *SCALING_KEYS)}
    for key in ("kind", "command", "replicas", "after", "after_any"):
        options.pop(key, None)
    options |= _overrides(spec, record, given) | _scaling(spec, record)
    parts = 1 + adapter_count(spec, record)
    further = list(enumerate(spec.requirements.weights))[parts:]
    options["weights"] = [each for index, each in further if not (_is_used(spec, index) and _is_software(each))]
    options["env"] = {name: value for name, value in spec.env if name != VARIABLE and given.env.get(name) != value}
    options["labels"] = {name: value for name, value in spec.requirements.labels if name != record.engine}
    if spec.check == spec_from_json({"kind": "service", "command": ["sh"], "check": given.check or None}).check:
        options.pop("check", None)
    options = {key: value for key, value in options.items() if value not in (None, [], {})}
    inputs = {key: value for key, value in (given.inputs or {}).items() if key in INPUT_KEYS}
    return inputs | {"options": options, "arguments": _arguments(spec, given)}


def _presumed(spec: JobSpec, record: PlanRecord) -> Given:
    """Stand in for the record that an old job lacks."""
    present = spec_to_json(spec)
    chosen = {key: present[key] for key in (*SIZE_KEYS, *BUILD_KEYS)} | {"spread": "any"}
    # A user's requirement follows the build's.
    named = {key: present[key].partition(",")[2] for key in ("cuda", "compute_capability") if present[key]}
    count = adapter_count(spec, record)
    return Given(
        chosen=chosen,
        named={key: value for key, value in named.items() if value},
        adapters=spec.models[-count:] if count else (),
        env=dict.fromkeys(_QUIET_VARIABLES, "1"),
    )


def own_names(spec: JobSpec, record: PlanRecord) -> list[str]:
    """Return the model's names without those of its adapters."""
    adapters = (record.given or _presumed(spec, record)).adapters
    first, *others = spec.models
    if first in adapters and others[:1] == [first + BASE_SUFFIX]:
        first, *others = others
    return [first, *(name for name in others if {name, name.removeprefix(f"{first}:")}.isdisjoint(adapters))]


def _overrides(spec: JobSpec, record: PlanRecord, given: Given) -> Json:
    """Return the options that a plan also chooses, where the request or a later update has set them."""
    present = spec_to_json(spec)
    has_fallen_back = record.builds is not None and record.builds.has_fallen_back
    options = {}
    for key in CHOSEN_KEYS:
        is_as_planned = present[key] == given.chosen.get(key) or (has_fallen_back and key in BUILD_KEYS)
        options[key] = given.named.get(key) if is_as_planned else present[key]
    if options["model"]:
        options["model"] = own_names(spec, record)
    return options


def _scaling(spec: JobSpec, record: PlanRecord) -> Json:
    if not spec.is_autoscaled:
        return {"replicas": spec.replicas}
    present = spec_to_json(spec)
    planned = dict(record.scaling)
    if spec.scale_down_after_seconds is not None:
        planned["keep_warm"] = False
    most = planned.get("max_replicas")
    if isinstance(most, int):
        planned["max_replicas"] = max(most, spec.min_replicas or 0)
    return {key: present[key] for key in SCALING_KEYS if present[key] != planned.get(key)}


def _arguments(spec: JobSpec, given: Given) -> list[str]:
    if (builds := builds_in(spec)) is not None:
        return list(spec.argv[len(spec.argv) - builds.user_arguments :])
    planned = options_in(given.planned_arguments)
    return [word for option in options_in(spec.argv[4:]) if option not in planned for word in option]


def merge_settings(settings: Json, request: Mapping[str, Any]) -> Json:
    """Return the settings with what the request names or unsets. Raises InvalidRequest."""
    for item in request["unset"]:
        settings = _without(settings, item)
    result = dict(settings)
    if request["engine"] or request["declaration"]:
        result.pop("engine", None)
        result.pop("declaration", None)
    result |= {key: request[key] for key in INPUT_KEYS if request[key]}
    result["arguments"] = merge_arguments(settings["arguments"], request["arguments"])
    result["options"] = _merge_options(settings["options"], request["options"])
    if "served-model-name" in names_in(request["arguments"]) and "model" not in request["options"]:
        result["options"].pop("model", None)
    return result


def _merge_options(old: Json, new: Json) -> Json:
    named = {key for key, value in new.items() if value is not None and value is not False}
    displaced = {other for key in named for other in _DISPLACES.get(key, ())}
    if "replicas" in named and named.isdisjoint(AUTOSCALING_KEYS):
        displaced |= set(AUTOSCALING_KEYS)
    if new.get("gpus") == 0 or new.get("accelerator") == "cpu":
        displaced |= {"accelerator", "gpus", "gpu_model", "gpu_memory_mib"}
    elif new.get("gpus") and old.get("accelerator") == "cpu":
        displaced.add("accelerator")
    options = merged({key: value for key, value in old.items() if key not in displaced}, new)
    if _is_list_of_texts(new.get("secrets")):
        options["secrets"] = merged_references(old.get("secrets", ()), new["secrets"])
    return options


def _is_list_of_texts(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _without(settings: Json, item: str) -> Json:
    """Remove a setting such as `min-replicas`, `env.DEBUG` or `engine.temp`."""
    flag, _, name = item.removeprefix("--").partition(".")
    flag = flag.replace("_", "-")
    options = settings["options"]
    if flag == "engine" and name:
        option = name_of(f"--{name.lstrip('-')}")
        _require_among(option, sorted(names_in(settings["arguments"])), item)
        return settings | {"arguments": without_options(settings["arguments"], [option])}
    if flag in INPUT_KEYS and not name:
        removed = ("engine", "declaration") if flag == "engine" else (flag,)
        return {key: value for key, value in settings.items() if key not in removed}
    _require_among(flag, ["env", "label", "secret", "engine"] if name else list(_KEYS_BY_FLAG), item)
    key = _KEYS_BY_FLAG[flag]
    change: object = None
    if name and flag == "secret":
        secrets = options.get(key, ())
        _require_among(name, [part for secret in secrets for part in secret.split("=")], item)
        change = [secret for secret in secrets if name not in secret.split("=")]
    elif name:
        _require_among(name, list(options.get(key, ())), item)
        change = {name: None}
    return settings | {"options": merged(options, {key: change})}


def _require_among(name: str, known: Sequence[str], item: str) -> None:
    if name not in known:
        hint = nearest(name, known) if known else "remove this --unset"
        raise InvalidRequest(f"unset: the model has no setting {item!r:.80}", hint=hint, field="unset")
