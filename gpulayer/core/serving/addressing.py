"""Handle the arguments with which a user would change how an engine is reached. The gateway decides that. Pure."""

from collections.abc import Mapping, Sequence
from itertools import takewhile

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.engine_keys import KEY_OPTIONS, key_variables

_NAME_OPTIONS = ("--served-model-name", "--alias", "-a")
_KEYS = "serve prints a key that the gateway checks; make more with: gpulayer token create --role invoke --job JOB"
_PORT = "clients use the gateway's port; for a port of your choice without a key, add --expose-port N before --"
_TLS = "the gateway ends TLS; set its certificate as docs/reference/gateway.md describes"
_PREFIX = "the gateway serves the model at /v1 and at /s/JOB/v1"
# With one of these, the engine would never be ready, or would refuse every request that the gateway relays.
_REFUSED: Mapping[str, str] = {
    **dict.fromkeys(KEY_OPTIONS, _KEYS),
    **dict.fromkeys(("--port", "--uds"), _PORT),
    **dict.fromkeys(("--ssl-keyfile", "--ssl-certfile", "--ssl-key-file", "--ssl-cert-file"), _TLS),
    "--api-prefix": _PREFIX,
}


def refuse_key_variables(given: JobSpec) -> None:
    """Raise InvalidRequest if a variable gives the engine a key. Only a public model's clients could send that one."""
    if not given.public and (found := key_variables(given)):
        raise InvalidRequest(f"{found[0]} would make the model unreachable", hint=f"remove it: {_KEYS}", field="env")


def names_and_rest(arguments: Sequence[str], *, is_public: bool = False) -> tuple[list[str], list[str]]:
    """Return the names that the arguments give the model, and the other arguments. Raises InvalidRequest."""
    names: list[str] = []
    rest: list[str] = []
    left = list(arguments)
    while left:
        word = left.pop(0)
        option, equals, value = word.partition("=")
        option = option.replace("_", "-")  # vLLM takes both spellings
        if option in _REFUSED and not (is_public and option in KEY_OPTIONS):
            # The value is not shown, because it may be a key.
            hint = f"remove it: {_REFUSED[option]}"
            raise InvalidRequest(
                f"the engine's {option} would make the model unreachable", hint=hint, field="arguments"
            )
        if option not in _NAME_OPTIONS:
            rest.append(word)
            continue
        values = [value] if equals else list(takewhile(lambda each: not each.startswith("-"), left))
        if not values:
            raise InvalidRequest(f"the engine's {option} has no value", hint="use --model NAME", field="arguments")
        del left[: 0 if equals else len(values)]
        # llama.cpp separates several names with commas.
        names += [name for each in values for name in each.split(",")]
    return names, rest
