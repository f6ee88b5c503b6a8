"""Secrets: their stored form, their limits, and the NAME[=VAR] references of a job. Errors never quote a value."""

import re
from collections.abc import Iterable, Mapping
from typing import ClassVar

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.redaction import WithSecrets

# An assignment with the most secrets of the largest size and the longest command still fits into one peer frame.
VALUE_BYTES_MAX = 16 * 1024
PER_JOB_MAX = 16
# Of `${…}` in the variables that use secrets. Each may become a value of the largest size in the daemon's memory.
PLACEHOLDERS_MAX = 64
PER_OWNER_MAX = 100
# Both count every retained version, as `SecretVersion.size`.
OWNER_BYTES_MAX = 2**20
CLUSTER_BYTES_MAX = 16 * 2**20

SECRET_NAME_PATTERN = r"[A-Za-z_][A-Za-z0-9_.-]{0,62}"
# Excludes the mixed case of most tokens, so that NAME=VALUE, written as for --env, is refused and not stored.
_VARIABLE_PATTERN = r"(?:[A-Z_][A-Z0-9_]{0,62}|[a-z_]{1,63})"
REFERENCE_PATTERN = rf"(?:{SECRET_NAME_PATTERN}=)?{_VARIABLE_PATTERN}"
_LOOKS_SECRET = (
    r"(?i).*(?:PASSWORD|PASSWD|PASSPHRASE).*"
    r"|(?:.*_)?(?:TOKEN|SECRET|APIKEY|CREDENTIAL|(?:API|ACCESS|SECRET|PRIVATE|AUTH|LICENSE)_KEY)"
)
# Such a variable says where a secret is, or is a model's special token.
_LOOKS_HARMLESS = r"(?i).*_(?:FILE|PATH|DIR)|(?:.*_)?(?:BOS|EOS|PAD|UNK|STOP|MAX|PER)_TOKEN"
_VERSION_OVERHEAD_BYTES = 256
_PLACEHOLDER = re.compile(r"\$\{(\w+)\}")


class Sealed(WithSecrets, frozen=True, kw_only=True):
    """An encrypted value (runtime/pki/secret_keys.py)."""

    secrets: ClassVar = ("nonce", "ciphertext")

    key_id: str
    nonce: bytes
    ciphertext: bytes


CLUSTER_KEY_ID = "cluster"
"""The id of the key that is derived from the CA's key. Any other id in the state names a key in a key file."""


class SecretVersion(Struct, frozen=True, kw_only=True):
    number: int
    index: int
    """The log index at which it was set. Jobs refer to it, because numbers start again after a removal."""
    set_at_utc: float
    value: Sealed

    @property
    def size(self) -> int:
        return _VERSION_OVERHEAD_BYTES + len(self.value.ciphertext)


class Secret(Struct, frozen=True, kw_only=True):
    created_at_utc: float
    versions: tuple[SecretVersion, ...]
    """Oldest first. The last is the current one, and the others are kept for the jobs that use them."""

    def version_at(self, index: int | None) -> SecretVersion | None:
        return next((each for each in self.versions if each.index == index), None)


class AssignedSecret(Struct, frozen=True, kw_only=True):
    """The value of one of a job's secrets, in an assignment."""

    name: str
    value: Sealed


def name_of(reference: str) -> str:
    return reference.partition("=")[0]


def variable_of(reference: str) -> str:
    return reference.rpartition("=")[2]


def uses_secret(value: str, references: Iterable[str]) -> bool:
    """Return whether a variable's value has the `${VAR}` of one of these secrets."""
    return any(f"${{{variable_of(each)}}}" in value for each in references)


def with_secrets_filled(value: str, secrets: Mapping[str, str]) -> str:
    """Replace each `${VAR}` of a secret. What a secret itself contains is not expanded."""
    return _PLACEHOLDER.sub(lambda found: secrets.get(found[1], found[0]), value)


def checked_references(key: str, references: Iterable[str]) -> tuple[str, ...]:
    """Validate NAME and NAME=VAR references, and return them sorted by variable, without duplicates."""
    found: dict[str, str] = {}
    for each in references:
        name = name_of(each)
        variable = variable_of(each)
        if not re.fullmatch(REFERENCE_PATTERN, each):
            raise InvalidRequest(
                f"{key}: expected NAME or NAME=VAR, where VAR is the name of a variable, such as HF_TOKEN",
                hint="a job never gives a secret's value; store the value with gpulayer secret set NAME",
            )
        if found.setdefault(variable, name) != name:
            raise InvalidRequest(f"{key}: two secrets set the variable {variable}", hint="remove one of them")
    if len(found) > PER_JOB_MAX:
        raise InvalidRequest(f"{key}: {len(found)} secrets are too many", hint=f"use at most {PER_JOB_MAX}")
    return tuple(name if name == variable else f"{name}={variable}" for variable, name in sorted(found.items()))


def merged_references(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """Return `new`, and those of `old` whose variable `new` does not set."""
    added = list(new)
    return [each for each in old if variable_of(each) not in map(variable_of, added)] + added


def checked_secret_name(name: str) -> str:
    if not isinstance(name, str) or not re.fullmatch(SECRET_NAME_PATTERN, name):
        raise InvalidRequest(
            "the secret's name is invalid",
            hint="use up to 63 letters, digits, _, . and -, starting with a letter or _, such as HF_TOKEN",
            field="name",
        )
    return name


def checked_value(value: str) -> str:
    """Return a value that can be an environment variable, or raise InvalidRequest."""
    if not isinstance(value, str):
        problem = "is not a string"
        hint = "decode it, or encode binary data with base64"
    elif not value:
        problem = "is empty"
        hint = "check the variable or the file that it came from"
    elif re.search("[\0\ud800-\udfff]", value):
        problem = "contains a NUL byte or is not UTF-8"
        hint = "encode binary data with base64"
    elif len(value.encode()) > VALUE_BYTES_MAX:
        problem = f"is larger than {VALUE_BYTES_MAX // 1024} KiB"
        hint = "put large files on a volume"
    else:
        return value
    raise InvalidRequest(f"the secret's value {problem}", hint=hint, field="value")


def looks_secret(variable: str) -> bool:
    """Return whether a variable's name suggests that it holds a credential."""
    return bool(re.fullmatch(_LOOKS_SECRET, variable)) and not re.fullmatch(_LOOKS_HARMLESS, variable)
