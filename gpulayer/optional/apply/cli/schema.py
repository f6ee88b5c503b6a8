"""The JSON Schema of the files that `gpulayer apply` reads, for editors."""

from collections.abc import Mapping

from gpulayer.cli.jobs.job_file import TYPES
from gpulayer.cli.jobs.job_options import FLAGS
from gpulayer.cli.scheduling.limit_options import KEY_OF_OPTION
from gpulayer.model.state.notification import KINDS
from gpulayer.wire.api.fields import Json

_JSON_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}
_TEXTS = {"type": ["string", "array"], "items": {"type": "string"}}


def _text(description: str) -> Json:
    return {"type": "string", "description": description}


def _table(properties: Mapping[str, Json], *required: str) -> Json:
    """A key may be written with - or with _."""
    spelled = {key.replace("_", each): value for key, value in properties.items() for each in "-_"}
    return {"type": "object", "properties": spelled, "additionalProperties": False, "required": list(required)}


def _named(definition: str) -> Json:
    return {"type": "object", "additionalProperties": {"$ref": f"#/definitions/{definition}"}}


def _job_key(key: str) -> Json:
    found: Json = {"type": [_JSON_TYPES[each] for each in TYPES[key][0]]}
    if (flag := FLAGS.get(key)) is not None:
        found["description"] = flag.help
        found |= {"examples": list(flag.option.choices)} if flag.option.choices else {}
    return found


def schema() -> Json:
    times = {
        "cron": _text("Minute, hour, day, month and weekday; or @hourly, @daily, @weekly, @monthly or @yearly."),
        "timezone": _text("An IANA name, such as Europe/Berlin. Default: UTC."),
        "begin": _text("The date and time before which nothing is due."),
    }
    keys = {key: _job_key(key) for key in TYPES if key not in (*times, "after", "after_any", "after_each")}
    keys["owner"] = _text("Whose quota and secrets it uses. Default: the set's owner.")
    keys["user"] = _text("Its owner, under whose account it also runs.")
    keys["paused"] = {"type": "boolean", "description": "Whether it is paused or scaled to 0. Default: as it is."}
    job = {key: {"$ref": f"#/definitions/keys/properties/{key}"} for key in keys}
    update = {
        "min_healthy": {"type": ["string", "number"], "description": "How long an update's replicas must stay ready."}
    }
    model = {
        "source": _text("ORG/NAME[@REVISION] on the hub, or a path, which may be relative to this file."),
        "engine": _text("An engine's NAME[==VERSION][:SOURCE], or a .toml file that declares one."),
        "families": _text("A .toml file that describes further families of models."),
        "lora": {"type": ["string", "array", "object"], "description": "Adapters, or a table of them by name."},
        "arguments": _TEXTS | {"description": "Further arguments of the engine."},
    }
    limits = {option.replace("-", "_"): {"type": ["string", "number"]} for option in KEY_OF_OPTION}
    destination = {
        "webhook": _text("The URL to post to."),
        "webhook_secret": _text("The name of the secret that holds the URL."),
        "format": {"enum": ["json", "slack"]},
        "signing_secret": _text("The name of the secret that signs requests. Required for json."),
        "events": {"type": "array", "items": {"enum": list(KINDS)}},
        "owner": _text("Whose secrets these are. Default: the set's owner."),
    }
    targets = {"type": ["string", "array", "object"], "additionalProperties": {"type": "integer", "minimum": 0}}
    url: Json = {
        "url": _text("One of the route's targets or fallbacks: the base URL of a server."),
        "model": _text("The server's name for the model. Default: the route's name."),
        "secret": _text("The secret that holds the server's key: NAME, or NAME@OWNER."),
        "ca": _text("The certificates to trust instead of the system's: a PEM file, or its text."),
        "timeout": {"type": ["string", "number"], "description": "How long the server may stay silent."},
    }
    route: Json = {
        "targets": targets,
        "fallbacks": _TEXTS,
        "shared": {"type": "boolean", "description": "Let every user's own keys use this route."},
        "urls": {"type": "array", "items": _table(url, "url")},
    }
    durations = {
        "half_life": _text("After this long, past GPU time counts half."),
        "idle_timeout": _text("The default idle timeout of jobs."),
        "retention": _text("Delete results and uploads that have been unused for this long."),
    }
    access = {
        "limit_memory": {"type": "boolean", "description": "Give each new job a memory limit."},
    }
    top = {
        "set": _text("The name under which the cluster remembers what these files have created."),
        "owner": _text("Whose set this is, and whose quota and secrets its new objects use. Default: who applies it."),
        "user": _text("The set's owner, under whose account its new jobs also run."),
        "policy": _table(access | durations | limits),
        "quotas": {"type": "object", "additionalProperties": {"type": "number", "minimum": 0}},
        "teams": _named("teams"),
        **{key: _named(key) for key in ("limits", "notifications", "services", "models", "schedules", "routes")},
    }
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "A description of a gpulayer cluster",
        **_table(top),
        "definitions": {
            "keys": {"properties": keys},
            "limits": _table(limits),
            "teams": _table({"members": _TEXTS, "nodes": _TEXTS}),
            "notifications": _table(destination),
            "services": _table(job | update),
            "models": _table(job | update | model, "source"),
            "schedules": _table(job | times, "cron"),
            "routes": _table(route, "targets"),
        },
    }
