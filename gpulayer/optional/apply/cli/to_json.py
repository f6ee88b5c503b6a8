"""Convert the objects of TOML files to the description that the API takes.

A *description* is the wanted state that `gpulayer apply` sends: services, models, schedules, routes and settings. For
example, the table [services.web] is an *entry* with the *path* services.web. A table [models.llm] becomes services.llm,
once the cluster has planned its job. `entry.blamed()` adds the file and line to any error.

sender.py first calls `convert`, which only computes the digests of local weights and of *bundles* (directories that are
shipped with a job). After a dry run, it calls `upload` for the jobs that change.
"""

import json
import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import replace

from gpulayer.cli.gateway.url_options import certificates_in
from gpulayer.cli.jobs.check_options import check_keys
from gpulayer.cli.jobs.job_file import TYPES, job_keys
from gpulayer.cli.jobs.job_options import python_arguments, request_from_keys
from gpulayer.cli.render import note
from gpulayer.cli.scheduling.limit_options import KEY_OF_OPTION, limit_of
from gpulayer.client.methods.model_calls import ModelRequest, model_request
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client
from gpulayer.files.toml import Misplaced, has_header, scalar_text
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_duration
from gpulayer.optional.apply.cli.files import WHOSE, DescribedObject, Files, too_large
from gpulayer.optional.apply.cli.models import DescribedModel, planned_jobs
from gpulayer.wire.api.description import short_json
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Json, nearest
lazy from gpulayer.client.times import utc_of

DIGEST_PREFIX = "sha256:"
NO_BUNDLE = ""
"""As `bundle`: ship nothing, not even a script that lies beside the file."""
DURATIONS = {"half-life": "half_life_seconds", "idle-timeout": "idle_timeout_seconds", "retention": "retention_seconds"}
SWITCHES = {"limit-memory": "limit_memory"}
OF_DESTINATIONS = ("webhook", "webhook-secret", "format", "signing-secret", "events", "owner")
OF_MODELS = ("source", "engine", "lora", "arguments", "families")
OF_SCHEDULES = ("cron", "timezone", "begin")
_MIN_HEALTHY = ("min-healthy", "min_healthy")


class Converter:
    """Checks every object. Local files are only read, until `upload` is called."""

    def __init__(self, client: Client, files: Files) -> None:
        self._client = client
        self._files = files
        self.description: Json = {key: each.value for key, each in files.whose.items()}
        self.with_files: dict[str, JobRequest] = {}
        """By path: the jobs that have a bundle or weights on this machine."""
        self._digests: dict[tuple[object, ...], Json] = {}
        self._models: list[DescribedModel] = []
        self._description_files = [_real_path(each) for each in (*files.read, *(files.unread or ()))]

    def convert(self) -> None:
        size = 0
        for entry in self._files.entries.values():
            with entry.blamed():
                document = self._document(entry)
            section, _, label = entry.path.partition(".")
            if section == "policy":
                self.description[section] = document
            else:
                self.description.setdefault(section, {})[label] = document
            if (size := size + len(label) + len(json.dumps(document, separators=(",", ":")))) > BODY_BYTES_MAX:
                raise too_large(f"the files make more than {BODY_BYTES_MAX // 2**20} MiB of JSON")
        for model, request, keys in planned_jobs(self._client, self._files, self._models):
            with model.entry.blamed():
                spec = self._job_spec(model.entry, request, model.bundle_digest)
            self.description["services"][model.label] |= keys | {"spec": spec}

    def upload(self, path: str) -> None:
        self._set_spec(path, self.with_files[path], uploads=True)

    def keep_whole_bundle(self, path: str, stored_digest: object) -> bool:
        """Keep a stored bundle that also has the description's files, for as long as nothing differs."""
        request = self.with_files.get(path)
        if request is None or request.bundle is None or not request.bundle.without:
            return False
        whole = replace(request, bundle=replace(request.bundle, without=()))
        if self._spec(self._files.entries[path], whole, uploads=False)["bundle"] != stored_digest:
            return False
        self.with_files[path] = whole
        self._set_spec(path, whole, uploads=False)
        return True

    def _set_spec(self, path: str, request: JobRequest, *, uploads: bool) -> None:
        entry = self._files.entries[path]
        (section, _, label) = path.partition(".")
        with entry.blamed():
            self.description[section][label]["spec"] = self._spec(entry, request, uploads=uploads)

    def _document(self, entry: DescribedObject) -> object:
        match entry.keys[0]:
            case "policy" | "limits" as section:
                of_policy = (*DURATIONS, *SWITCHES) if section == "policy" else ()
                keys = dict(_known(entry.value, (*of_policy, *KEY_OF_OPTION)))
                access = {SWITCHES[key]: _plain(keys.pop(key)) for key in SWITCHES if key in keys}
                texts = {key: scalar_text(value, key) for key, value in keys.items()}
                settings = {DURATIONS[key]: parse_duration(texts.pop(key), key) for key in DURATIONS if key in texts}
                return access | settings | {KEY_OF_OPTION[key]: limit_of(key, text) for key, text in texts.items()}
            case "quotas":
                return _plain(entry.value)
            case "teams":
                return {key: _listed(_plain(each)) for key, each in _known(entry.value, ("members", "nodes")).items()}
            case "notifications":
                return {
                    key.replace("-", "_"): _plain(each) for key, each in _known(entry.value, OF_DESTINATIONS).items()
                }
            case "routes":
                return _route(entry, _known(entry.value, ("targets", "fallbacks", "shared", "urls")))
        return self._job(entry)

    def _job(self, entry: DescribedObject) -> Json:
        _check_misplaced(entry)
        section = entry.keys[0]
        table = dict(entry.value)
        document = {key: _plain(table.pop(key)) for key in (*WHOSE, "paused") if key in table}
        for key in _MIN_HEALTHY if section != "schedules" else ():
            if key in table:
                document["min_healthy_seconds"] = parse_duration(scalar_text(table.pop(key), key), key)
        own = {key: _plain(table.pop(key)) for key in OF_MODELS if key in table and section == "models"}
        digest, ships_script = _take_special_bundle(table)
        _check_nested_jobs(table)
        keys = {"name": entry.keys[1]} | job_keys(table, entry.file)
        is_service = section != "schedules"
        _check_kind(keys, section, is_service=is_service)
        keys.setdefault("service", is_service)
        if section == "models":
            whose = {key: document[key] for key in WHOSE if key in document}
            self._models.append(DescribedModel(entry, self._model(entry, own, keys), own, whose, digest))
            return document
        if not keys.get("command") and "image" not in keys:
            raise InvalidRequest("has no command", hint='add one, such as command = ["python", "run.py"]')
        request = request_from_keys(keys | {"script_directory": _directory_of(entry)} if ships_script else keys)
        document["spec"] = self._job_spec(entry, request, digest)
        return document if is_service else document | _times(keys)

    def _model(self, entry: DescribedObject, own: Mapping[str, Any], keys: Json) -> ModelRequest:
        lora = own.get("lora", [])
        arguments = own.get("arguments", [])
        engine = own.get("engine")
        adapters = list(lora.items()) if isinstance(lora, dict) else [(None, each) for each in _listed(lora)]
        for key, value in (
            ("source", own.get("source")),
            ("engine", engine or ""),
            ("families", own.get("families", "")),
            *(("lora", each) for _, each in adapters),
        ):
            if not isinstance(value, str):
                raise InvalidRequest(f"{key}: needs a string", hint='as in source = "Qwen/Qwen3-8B"', field=key)
        given = python_arguments(keys) | ({"check": check} if (check := check_keys(keys)) else {})
        adapters = [(name, _beside(entry, each)) for name, each in adapters]
        engine = os.path.join(_directory_of(entry), engine) if engine and engine.lower().endswith(".toml") else engine
        families = os.path.join(_directory_of(entry), own["families"]) if own.get("families") else None
        source = _beside(entry, own["source"])
        return model_request(source, engine, adapters, _listed(arguments), given, "cli", families=families)

    def _job_spec(self, entry: DescribedObject, request: JobRequest, bundle_digest: str | None) -> Json:
        if bundle_digest:
            request = replace(request, spec=replace(request.spec, bundle=bundle_digest))
        if (bundle := request.bundle) is not None and bundle.script is None:
            if not os.path.isdir(bundle.directory):
                raise InvalidRequest(
                    f"bundle: {bundle.directory} is not a directory", hint="check the path", field="bundle"
                )
            # With the description in it, a change of any table would restart the service.
            root = os.path.join(os.path.realpath(bundle.directory), "")
            inside = (
                each.removeprefix(root).replace(os.sep, "/")
                for each in self._description_files
                if each.startswith(root)
            )
            request = replace(request, bundle=replace(bundle, without=tuple(inside)))
        if _has_local_files(request):
            self.with_files[entry.path] = request
        return self._spec(entry, request, uploads=False)

    def _spec(self, entry: DescribedObject, request: JobRequest, *, uploads: bool) -> Json:
        """Files that several jobs share are read once."""
        spec = {
            key: value
            for key, value in short_json(request.spec).items()
            if (key, value) not in (("kind", "service"), ("name", entry.keys[1]))
        }
        if not _has_local_files(request):
            return spec
        key = (request.bundle, request.spec.bundle, request.spec.requirements.weights, uploads)
        if key not in self._digests:
            stored = dict(self._client.spec_of(request, upload=uploads))
            self._digests[key] = {each: stored[each] for each in ("bundle", "weights") if stored[each]}
        return spec | self._digests[key]


def _has_local_files(request: JobRequest) -> bool:
    return request.bundle is not None or any(each.startswith("file://") for each in request.spec.requirements.weights)


def _real_path(name: str) -> str:
    """Return where a file's own entry is, also if it is a link."""
    directory, base = os.path.split(os.path.abspath(name))
    return os.path.join(os.path.realpath(directory), base)


def _check_nested_jobs(table: Json) -> None:
    """TOML reads `[services.a.b]` as a table `b` inside the job `a`."""
    for key, value in table.items():
        looks_like_job = isinstance(value, dict) and value.keys() & {"command", "source", "cron"}
        may_have_those_keys = key in ("env", "check", "labels", "label")
        if looks_like_job and not may_have_those_keys:
            raise InvalidRequest("a job's name cannot have a dot", hint="use - instead", field=key)


def _check_misplaced(entry: DescribedObject) -> None:
    """Refuse a job's key below the header of its `env`. Below that of its labels, note it, as for a job file."""
    for table in ("env", "labels", "label"):
        value = entry.value.get(table)
        path = (*entry.keys, table)
        keys = (
            [key for key in value if key.replace("-", "_") in (*TYPES, *WHOSE, "paused", "min_healthy")]
            if isinstance(value, dict)
            else []
        )
        if keys and has_header(entry.text, path):
            found = Misplaced(table, keys[0], f"[{'.'.join(path)}]")
            error = InvalidRequest(found.problem, hint=found.hint, field=f"{table}.{found.key}")
            if table == "env":
                raise error
            note(f"note: {entry.located(error, f'{table}.{found.key}').message}; {found.hint}")


def _known(table: Mapping[str, Any], known: Collection[str]) -> Json:
    """Return a table with - in its keys."""
    found: Json = {}
    for written, value in table.items():
        if (key := written.replace("_", "-")) not in known:
            hint = nearest(key, known)
            if isinstance(value, dict) and "targets" in known and "targets" not in table:
                hint = "quote a name that has a dot"
            raise InvalidRequest("unknown key", hint=hint, field=written)
        if found.setdefault(key, value) is not value:
            raise InvalidRequest("is given twice, with - and with _", hint="remove one of them", field=written)
    return found


def _plain(value: Any) -> Any:
    """Return a value that JSON can hold. The API then reports a wrong type."""
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(_plain, value))
    if isinstance(value, float):
        return float(value) if abs(value) < 1e300 else str(value)
    return value if isinstance(value, str | int) else str(value)


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _directory_of(entry: DescribedObject) -> str:
    return os.path.dirname(os.path.abspath(entry.file))


def _beside(entry: DescribedObject, source: str) -> str:
    """Return the path of a model that is beside the file. Any other source is returned as it is."""
    if not source or "://" in source:
        return source
    directory = _directory_of(entry)
    without_quantization = source.rpartition(":")[0] or source
    is_there = any(os.path.exists(os.path.join(directory, each)) for each in (source, without_quantization))
    return os.path.join(directory, source) if is_there or source.startswith(".") else source


def _route(entry: DescribedObject, keys: Json) -> Json:
    if "targets" not in keys:
        raise InvalidRequest("has no targets", hint='add targets = "NAME", or targets = { old = 90, new = 10 }')
    targets = _plain(keys["targets"])
    weights = targets.items() if isinstance(targets, dict) else [(each, 1) for each in _listed(targets)]
    named = [{"name": name, "weight": weight} for name, weight in weights]
    found = {"targets": named, "fallbacks": _listed(_plain(keys.get("fallbacks", [])))}
    if keys.get("shared", False) is not False:
        found["shared"] = _plain(keys["shared"])
    if "urls" in keys:
        found["urls"] = [_url(entry, each) for each in _listed(keys["urls"])]
    return found


def _url(entry: DescribedObject, table: object) -> Json:
    if not isinstance(table, dict):
        raise InvalidRequest("must be a list of tables", hint='write [{ url = "…", model = "…" }]', field="urls")
    keys = _known(table, ("url", "model", "secret", "ca", "timeout"))
    if "timeout" in keys:
        keys["timeout_seconds"] = parse_duration(scalar_text(keys.pop("timeout"), "timeout"), "timeout")
    if isinstance(ca := keys.get("ca"), str) and "-----BEGIN" not in ca:
        keys["ca"] = certificates_in(os.path.join(_directory_of(entry), ca))
    return {key: _plain(value) for key, value in keys.items()}


def _times(keys: Json) -> Json:
    if "cron" not in keys:
        raise InvalidRequest("has no times", hint='add them, such as cron = "30 2 * * *"')
    found = {"cron": keys["cron"], "timezone": keys.get("timezone", "UTC")}
    if "begin" in keys and not re.match(r"\d{4}-", keys["begin"]):
        is_relative = re.match(r"(now)?\+|\d\d?:", keys["begin"])
        problem = (
            "needs a date, because a file is applied more than once"
            if is_relative
            else f"{keys['begin']!r:.80} is not a date in ISO form"
        )
        raise InvalidRequest(
            f"begin: {problem}", hint="use a form such as 2027-03-01 or 2027-03-01T06:00", field="begin"
        )
    return found | ({"begin_utc": utc_of(keys["begin"], found["timezone"])} if "begin" in keys else {})


def _take_special_bundle(table: dict[str, Any]) -> tuple[str | None, bool]:
    """Remove a `bundle` that is no path, as `gpulayer export` writes it.

    Return the digest of a bundle that the cluster already has, and whether the command's script may be shipped.
    """
    bundle = table.get("bundle")
    if bundle == NO_BUNDLE:
        del table["bundle"]
        return None, False
    if re.fullmatch(f"{DIGEST_PREFIX}[0-9a-f]{{64}}", str(bundle)):
        return table.pop("bundle").removeprefix(DIGEST_PREFIX), False
    return None, True


def _check_kind(keys: Mapping[str, Any], section: str, *, is_service: bool) -> None:
    if keys.get("service", is_service) != is_service:
        raise InvalidRequest(f"service: contradicts [{section}]", hint="remove it", field="service")
    if is_service and (key := next((each for each in OF_SCHEDULES if each in keys), None)):
        raise InvalidRequest(f"{key}: is only for schedules", hint="move the job to [schedules.NAME]", field=key)
