"""Recognize the arguments and variables with which an engine asks its clients for a key of its own. Pure."""

import re
from collections.abc import Iterator, Sequence
from itertools import takewhile

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import name_of, uses_secret, variable_of

KEY_OPTIONS = ("--api-key", "--api-key-file")
_KEY_VARIABLES = frozenset(("VLLM_API_KEY", "LLAMA_API_KEY"))
_KEY_ARGUMENT = re.compile(r"--api[-_]key(?:[-_]file)?[= ]+([^\s;&|]+)")
_ENGINE = re.compile(r"vllm|sglang|llama[-_.](server|cpp)")


def may_run_engine(spec: JobSpec) -> bool:
    """Any other program's `--api-key` may well be a key that it sends, and not one that it asks for."""
    names_engine = any(_ENGINE.search(word) for word in (*spec.argv, spec.image or ""))
    return bool(spec.models or key_variables(spec)) or names_engine


def admits_more_keys(spec: JobSpec, other: JobSpec) -> bool:
    """Return whether the engine of `spec` would answer a caller whom the engine of `other` refuses."""
    keys = _keys(spec)
    other_keys = _keys(other)
    if not other_keys:
        return False
    return not keys or not keys <= other_keys


def has_engine_key(spec: JobSpec) -> bool:
    return bool(_keys(spec))


def with_only_keys(spec: JobSpec) -> JobSpec:
    """Reduce any program's command to its keys, also those inside a shell script."""
    keys = _KEY_ARGUMENT.findall(" ".join(spec.argv))
    return replace(spec, argv=("program", *(f"--api-key={key}" for key in keys)))


def _keys(spec: JobSpec) -> set[str | tuple[str, int | None]]:
    """Return the engine's keys. A file's path stands for the keys in it, and a secret's version for its value."""
    versions = dict(spec.secret_pins)
    templates = " ".join(value for name, value in spec.env if name in _KEY_VARIABLES and name in spec.env_with_secrets)
    secrets = [
        name_of(each) for each in spec.secrets if variable_of(each) in _KEY_VARIABLES or uses_secret(templates, [each])
    ]
    return {
        *_keys_in_arguments(spec.argv),
        *(value for variable, value in spec.env if variable in _KEY_VARIABLES),
        *((name, versions.get(name)) for name in secrets),
    }


def _keys_in_arguments(argv: Sequence[str]) -> Iterator[str]:
    for place, word in enumerate(argv):
        option, equals, value = word.partition("=")
        if option.replace("_", "-") not in KEY_OPTIONS:
            continue
        values = [value] if equals else argv[place + 1 :]
        yield from values[:1]
        # vLLM takes several keys after one option.
        yield from takewhile(lambda each: not each.startswith("-"), values[1:])


def key_variables(spec: JobSpec) -> list[str]:
    variables = {*dict(spec.env), *map(variable_of, spec.secrets)}
    return sorted(variables & _KEY_VARIABLES)
