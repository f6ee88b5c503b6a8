"""The kinds of options whose value is several strings, or pairs of them."""

from collections.abc import Mapping
from typing import Any

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs import secret
from gpulayer.model.jobs.files.inputs import DEPENDENCIES_MAX, PATH_PATTERN, TASK_PATTERN, checked_dependencies
from gpulayer.model.jobs.limits import (
    GPU_MODEL_CHARS_MAX,
    GPU_MODELS_MAX,
    NODE_NAMES_MAX,
    STRING_BYTES_MAX,
    VOLUMES_MAX,
)
from gpulayer.model.jobs.names.name_lists import (
    NODE_NAME_PATTERN,
    checked_gpu_models,
    checked_node_names,
    checked_volumes,
)
from gpulayer.model.jobs.services.used_models import USED_MODELS_MAX
from gpulayer.model.jobs.variables import RESERVED_ON_NODES
from gpulayer.model.serving.gateway import MODEL_BYTES_MAX, MODELS_MAX
from gpulayer.model.trees import weights
from gpulayer.wire.api import schema_parts as schema
from gpulayer.wire.api.fields import Fields, Json, invalid, shown
from gpulayer.wire.options import arguments
from gpulayer.wire.options.kind import OptionKind

REPEATED = tuple[str, ...]
# No program can be given a NUL byte.
_ARGUMENT = schema.text(pattern=r"^[^\u0000]*$", maxLength=STRING_BYTES_MAX)
# Whitespace is what Python's str.isspace accepts.
_VARIABLE = r"^(?!GPULAYER_|(?:NOTIFY_SOCKET|WATCHDOG_PID|WATCHDOG_USEC)$)[^=\s\u0000\u001c-\u001f\u0085]+$"
_RESERVED = "|".join(("GPULAYER_.*", ".*_VISIBLE_DEVICES", "PATH", *RESERVED_ON_NODES))
_SECRET = f"^(?!(?:.*=)?(?:{_RESERVED})$){secret.REFERENCE_PATTERN}$"
_MODEL = r"^[^\s\u0000-\u001f\u007f-\u009f](?:[^\u0000-\u001f\u007f-\u009f]*[^\s\u0000-\u001f\u007f-\u009f])?$"


class _Strings(OptionKind):
    """A repeatable flag. Python and job files also take a single string."""

    python_type = "str | Iterable[str]"
    json_type = "list[str]"
    flag_type = REPEATED
    flag_help = " Repeatable."
    toml_types = (str, list)
    toml_text = "a name, or an array of them"
    noun = "a name"
    example = ""

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        """Validate the items, and return them as the model stores them."""
        return items

    def from_json(self, fields: Fields, key: str) -> tuple[str, ...]:
        return self.checked(key, fields.texts(key))

    def to_json(self, value: tuple[str, ...]) -> list[str]:
        return list(value)

    def from_python(self, key: str, value: Any) -> tuple[str, ...]:
        return self.checked(key, arguments.texts(key, value, self.noun, f'"{self.example}"'))

    def response_schema(self) -> Json:
        return schema.array(schema.text())


class Command(_Strings):
    def from_json(self, fields: Fields, key: str) -> tuple[str, ...]:
        if isinstance(fields.raw(key), str):
            problem = f"{shown(fields.raw(key))} is a string, not an array of strings"
            raise invalid(key, problem, 'to run it in a shell, use ["sh", "-c", "…"]')
        return fields.texts(key)

    def request_schema(self) -> Json:
        return schema.array(_ARGUMENT, prefixItems=[_ARGUMENT | {"minLength": 1}])


class _OneOrSeveral(_Strings):
    """JSON takes a single string too."""

    def from_json(self, fields: Fields, key: str) -> tuple[str, ...]:
        if isinstance(fields.raw(key), str):
            return self.checked(key, (fields.text(key),))
        return super().from_json(fields, key)


class GpuModels(_OneOrSeveral):
    metavar = "PATTERN"
    toml_text = "a pattern, or an array of them"
    noun = "a pattern"
    example = "*A100*"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return checked_gpu_models(key, items)

    def request_schema(self) -> Json:
        pattern = schema.text(minLength=1, maxLength=GPU_MODEL_CHARS_MAX)
        return {"anyOf": [pattern, schema.array(pattern, maxItems=GPU_MODELS_MAX), {"type": "null"}]}


class Models(_OneOrSeveral):
    """Case-sensitive names, in the order given."""

    example = "meta-llama/Llama-3.1-8B"

    def request_schema(self) -> Json:
        name = schema.text(pattern=_MODEL, maxLength=MODEL_BYTES_MAX)
        most = USED_MODELS_MAX if self.option.attribute == "uses" else MODELS_MAX
        return {"anyOf": [name, schema.array(name, maxItems=most, uniqueItems=True), {"type": "null"}]}


class Jobs(_Strings):
    python_type = "JobName | Iterable[JobName]"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return checked_dependencies(key, items)

    def from_python(self, key: str, value: Any) -> tuple[str, ...]:
        return self.checked(key, arguments.job_names(key, value))

    def request_schema(self) -> Json:
        endings = {"after": f"(?:{TASK_PATTERN}|:{PATH_PATTERN})?", "after_any": f"(?::{PATH_PATTERN})?"}
        ending = endings.get(self.option.attribute, "")
        return schema.array(schema.text(pattern=f"^{NAME_PATTERN.pattern}{ending}$"), maxItems=DEPENDENCIES_MAX)


class Nodes(_Strings):
    metavar = "NAME[,NAME]"
    example = "gpu-3"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return checked_node_names(key, items)

    def request_schema(self) -> Json:
        names = schema.text(pattern=f"^{NODE_NAME_PATTERN}(?:,{NODE_NAME_PATTERN})*$")
        return schema.array(names, maxItems=NODE_NAMES_MAX)


class Volumes(_Strings):
    has_toml_alias = True
    example = "models"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return checked_volumes(key, items)

    def request_schema(self) -> Json:
        return schema.array(schema.text(pattern=f"^{NAME_PATTERN.pattern}(?::r[ow])?$"), maxItems=VOLUMES_MAX)


class Secrets(_Strings):
    metavar = "NAME[=VAR]"
    toml_text = 'a name, or an array like ["HF_TOKEN", "name=VAR"]'
    has_toml_alias = True
    example = "HF_TOKEN"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return secret.checked_references(key, items)

    def from_python(self, key: str, value: Any) -> tuple[str, ...]:
        if isinstance(value, Mapping):  # probably with values, which must not be quoted
            raise InvalidRequest(f"{key}: a mapping is not accepted", hint='use names, such as ["HF_TOKEN"]')
        return super().from_python(key, value)

    def request_schema(self) -> Json:
        return schema.array(schema.text(pattern=_SECRET), maxItems=secret.PER_JOB_MAX)


class Weights(_Strings):
    """References in the order given. Clients also take local paths."""

    python_type = "_Path | Iterable[_Path]"
    metavar = "REF"
    toml_text = "a reference or a path, or an array of them"

    def checked(self, key: str, items: tuple[str, ...]) -> tuple[str, ...]:
        return weights.checked_weights(items)

    def request_schema(self) -> Json:
        reference = schema.text(pattern=f"^{weights.REFERENCE_PATTERN}$", maxLength=weights.REFERENCE_CHARS_MAX)
        return schema.array(reference, maxItems=weights.PER_JOB_MAX)


class _Pairs(OptionKind):
    """A mapping, which the model stores as sorted pairs."""

    python_type = "Mapping[str, str]"
    json_type = "dict[str, str]"
    none_is_default = True
    flag_type = REPEATED
    metavar = "K=V"

    def from_json(self, fields: Fields, key: str) -> tuple[tuple[str, str], ...]:
        return fields.text_pairs(key)

    def to_json(self, value: tuple[tuple[str, str], ...]) -> dict[str, str]:
        return dict(value)

    def from_python(self, key: str, value: Any) -> tuple[tuple[str, str], ...]:
        return arguments.text_pairs(key, value)

    def response_schema(self) -> Json:
        return schema.pairs(schema.text())


class Labels(_Pairs):
    flag_help = " Repeatable."
    toml_types = (str, list, dict)
    toml_text = 'a table, or an array like ["zone=a"]'
    has_toml_alias = True

    def from_flag(self, value: list[str]) -> dict[str, str]:
        return dict(arguments.key_value(self.option.cli, text) for text in value)

    def request_schema(self) -> Json:
        return self.response_schema()


class Variables(_Pairs):
    """The command line also takes them from files and from its own environment (cli/jobs/job_options.py)."""

    flag_help = " K alone takes its value from this shell. Repeatable."
    toml_types = (dict, list)
    toml_text = 'a table, or an array like ["K=V"]'

    def request_schema(self) -> Json:
        return schema.pairs(_ARGUMENT, propertyNames={"pattern": _VARIABLE, "maxLength": STRING_BYTES_MAX})
