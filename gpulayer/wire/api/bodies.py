"""JSON bodies of the HTTP API and the model, both ways. Pure; the server (api) and the clients share it.

What comes in is judged here before anything else sees it: strict JSON, bounded in size, depth and numbers, every key
known. Each refusal names the key, shows the value (shortened) and says what would have been right. The contract is
docs/http-api.md.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

from msgspec import Struct

from gpulayer.model.check import OPTIONS as CHECK_KEYS
from gpulayer.model.check import HealthCheck, check_from_json, check_to_json, status_to_json
from gpulayer.model.cluster import ROLES, Role, Token
from gpulayer.model.errors import (
    BY_CODE,
    GpulayerError,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Refused,
    StorageFailed,
    Unreachable,
)
from gpulayer.model.ids import NAME_PATTERN, NodeId, checked_name, name_from_command
from gpulayer.model.job import (
    GPU_IDS,
    LOST_AFTER_SECONDS,
    ON_GPU_FAULT,
    ON_REPLICA_END,
    ON_WORKER_LOSS,
    PORTS_MAX,
    REPLICAS_MAX,
    RESTART_WHEN,
    SIGNALS,
    SPREADS,
    STOP_AFTER_SECONDS_MIN,
    GpuIds,
    JobSpec,
    Requirements,
    RestartWhen,
    checked_gpu_models,
    checked_volumes,
    sorted_pairs,
)
from gpulayer.model.node import ACCELERATOR_KINDS, BLOCK_REASON_CHARS_MAX, BLOCK_SECONDS, BLOCK_SECONDS_MAX
from gpulayer.model.trust import JOIN_SECONDS, JOIN_SECONDS_MAX, JOIN_USES_MAX, JoinToken, KeyRing
from gpulayer.model.units import DURATION_MAX, MIB_MAX, MILLI, parse_gpus
from gpulayer.model.versions import parse_capability, parse_range

if TYPE_CHECKING:
    # Only the server needs these; the command line, which starts for every call, does not wait for their import.
    from gpulayer.core.views.job_status import JobView, ReplicaView, Successor
    from gpulayer.model.event import Event
    from gpulayer.model.node import Accelerator
    from gpulayer.model.replica import DeviceShare, Exit, Reason

Json: TypeAlias = dict[str, Any]

# The longest command with its environment is 512 KiB (model/job.py); escapes may double it. One request holds no more.
BODY_BYTES_MAX = 1024 * 1024
# The contract's deepest document has 3 levels. The bound has to be far below what makes a parser recurse too deeply.
DEPTH_MAX = 32
# Every number of the contract fits into 64 bits; longer ones cost quadratic time to read.
INTEGER_DIGITS_MAX = 19
# One line, and nothing that turns the text around it: what controls, separates lines, or sets a direction is left out.
TOKEN_LABEL = re.compile(r"[^\u0000-\u001f\u007f-\u009f\u200e\u200f\u2028-\u202e\u2066-\u2069]{0,200}")
# A name, an IPv4 address, or what has the shape of an IPv6 one: two colons or more, as one is that of a port.
HOST = re.compile(r"(?:[A-Za-z0-9._-]{1,253}|[0-9A-Fa-f]{0,4}(?::[0-9A-Fa-f]{0,4}){2,7})")
IDEMPOTENCY_KEY = re.compile(r"[!-~]{1,128}")
_SHOWN_CHARS_MAX = 60

# The end is optional: a string that is not closed is one match to the end of the text, so this stays linear.
_STRING = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)
_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NO_BRACKET = bytes(byte for byte in range(256) if byte not in b"[]{}")


# --- reading JSON ---------------------------------------------------------------------------------------------------


def parse_json(body: bytes, max_bytes: int = BODY_BYTES_MAX) -> object:
    """The document in a body, or InvalidRequest.

    Stricter than json.loads: UTF-8, no NaN or Infinity, no key twice in an object, at most DEPTH_MAX levels, integers
    of at most 19 digits. The depth is found without recursion, before the parser sees the text.
    """
    if len(body) > max_bytes:
        raise InvalidRequest(
            f"the body has {len(body)} bytes, {max_bytes} at most",
            hint="put large values into a file and pass its path",
            code="too_large",
        )
    if not body.strip(b" \t\r\n"):
        raise InvalidRequest("the body is empty", hint="send a JSON object")
    _check_depth(body)
    try:
        text = body.decode("utf-8")
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the body is not UTF-8 (byte {error.start})", hint="send JSON in UTF-8") from None
    try:
        return json.loads(
            text,
            object_pairs_hook=_object,
            parse_constant=_no_constant,
            parse_int=_integer,
            parse_float=_real,
        )
    except json.JSONDecodeError as error:
        raise InvalidRequest(
            f"the body is not JSON: {error.msg} (line {error.lineno}, column {error.colno})", hint="send a JSON object"
        ) from None
    except RecursionError:
        # Not reached with the depth checked above, unless we are called from very deep ourselves.
        raise _too_deep() from None


def _check_depth(body: bytes) -> None:
    if body.count(b"[") + body.count(b"{") <= DEPTH_MAX:
        return
    left = _STRING.sub(b"", body).translate(_BRACKETS, _NO_BRACKET)
    # Each round takes away the innermost pairs, so what is left after N rounds is nested more than N levels deep,
    # or is not JSON, which the parser says better.
    for _ in range(DEPTH_MAX):
        if b"[]" not in left:
            break
        left = left.replace(b"[]", b"")
    if b"[]" in left or left.count(b"[") > DEPTH_MAX:
        raise _too_deep()


def _too_deep() -> InvalidRequest:
    return InvalidRequest(
        f"the body is nested more than {DEPTH_MAX} levels deep", hint="no key of the API needs more than 3"
    )


def _object(pairs: list[tuple[str, Any]]) -> Json:
    made = dict(pairs)
    if len(made) != len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise InvalidRequest(f"the key {shown(key)} is given twice in one object", hint="leave out one of them")
            seen.add(key)
    return made


def _no_constant(name: str) -> object:
    raise InvalidRequest(f"{name} is not JSON", hint="write a number, or null")


def _integer(digits: str) -> int:
    if len(digits.lstrip("-")) > INTEGER_DIGITS_MAX:
        raise InvalidRequest(f"the number {shown(digits)} is too long", hint="write a number below 2^63")
    return int(digits)


def _real(digits: str) -> float:
    number = float(digits)
    if not math.isfinite(number):
        raise InvalidRequest(f"the number {shown(digits)} is too large", hint="write a number below 1e308")
    return number


def shown(value: object) -> str:
    """A value as a message may repeat it: as JSON writes it (so no raw control character), short."""
    text = json.dumps(value) if isinstance(value, (str, int, float, bool, type(None))) else None
    if text is None:
        text = f"an array of {len(value)}" if isinstance(value, list) else "an object"
    return text if len(text) <= _SHOWN_CHARS_MAX else text[: _SHOWN_CHARS_MAX - 1] + "…"


# --- typed access to one object -------------------------------------------------------------------------------------


class Fields:
    """The keys of one object, taken one by one with their type. Unknown keys are refused when it is made."""

    def __init__(self, document: object, known: Sequence[str], what: str = "the body") -> None:
        if not isinstance(document, dict):
            raise InvalidRequest(f"{what} is {shown(document)}, not an object", hint='send {"key": value, …}')
        for key in document:
            if key not in known:
                raise InvalidRequest(f"unknown key {shown(key)}", hint=nearest(key, known))
        self._document = document

    def given(self, key: str) -> bool:
        """Null is the same as leaving a key out where the key may be null; where it may not, reading it refuses."""
        return self._document.get(key) is not None

    def raw(self, key: str) -> object:
        return self._document.get(key)

    def text(self, key: str, default: str) -> str:
        return cast(str, self._typed(key, default, _is_text, "a string"))

    def text_or_none(self, key: str) -> str | None:
        return self.text(key, "") if self.given(key) else None

    def one_of(self, key: str, allowed: Sequence[str], default: str) -> str:
        value = self.text(key, default)
        if value not in allowed:
            raise InvalidRequest(f"{key}: {shown(value)} is unknown", hint="use one of " + ", ".join(allowed))
        return value

    def flag(self, key: str, default: bool) -> bool:
        return cast(bool, self._typed(key, default, lambda value: isinstance(value, bool), "true or false"))

    def whole(self, key: str, default: int, least: int, most: int) -> int:
        number = int(self._typed(key, default, _is_whole, "a whole number"))
        if not least <= number <= most:
            raise _out_of_range(key, number, least, most)
        return number

    def number(self, key: str, default: float, least: float, most: float) -> float:
        number = self._typed(key, default, _is_number, "a number")
        if not least <= number <= most:
            raise _out_of_range(key, number, least, most)
        return float(number)

    def texts(self, key: str) -> tuple[str, ...]:
        value = self._typed(key, [], lambda value: isinstance(value, list), "an array of strings")
        for place, item in enumerate(value):
            if not _is_text(item):
                raise InvalidRequest(
                    f"{key}[{place}]: {shown(item)} is not a string", hint='write every element in quotes, as in "8080"'
                )
        return tuple(value)

    def text_pairs(self, key: str) -> tuple[tuple[str, str], ...]:
        value = self._typed(key, {}, lambda value: isinstance(value, dict), "an object of strings")
        for name, item in value.items():
            if not _is_text(name) or not _is_text(item):
                raise InvalidRequest(
                    f"{key}: {shown(name)}: {shown(item)} is not a string", hint='write the value in quotes, as in "1"'
                )
        return sorted_pairs(value)

    def _typed(self, key: str, default: Any, fits: Callable[[Any], bool], wanted: str) -> Any:
        if key not in self._document:
            return default
        value = self._document[key]
        if not fits(value):
            raise InvalidRequest(f"{key}: {shown(value)} is not {wanted}", hint=f"{key} takes {wanted}")
        return value


def nearest(word: str, known: Iterable[str]) -> str:
    """The hint for a word that is not known."""
    import difflib  # only where somebody was wrong

    known = sorted(known)
    close = difflib.get_close_matches(word[:64], known, n=1, cutoff=0.6)
    if close:
        return f"did you mean {close[0]}?"
    return "known here: " + ", ".join(known) if known else "leave it out; none is known here"


def _is_text(value: object) -> bool:
    # A lone surrogate ("\\ud800") is valid JSON and no text: it cannot be written to a file or given to a program.
    return isinstance(value, str) and not any("\ud800" <= char <= "\udfff" for char in value if char > "\ud7ff")


def _is_whole(value: object) -> bool:
    # JSON has one kind of number: to many a client 2.0 is 2.
    return (isinstance(value, int) and not isinstance(value, bool)) or (isinstance(value, float) and value.is_integer())


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _out_of_range(key: str, number: float, least: float, most: float) -> InvalidRequest:
    return InvalidRequest(
        f"{key}: {shown(number)} is not between {least:.10g} and {most:.10g}",
        hint=f"write a number from {least:.10g} to {most:.10g}",
    )


# --- specifications -------------------------------------------------------------------------------------------------

SPEC_KEYS: tuple[str, ...] = (
    "kind",
    "name",
    "command",
    "replicas",
    "accelerator",
    "gpus",
    "gpu_model",
    "gpu_memory_mib",
    "vendor",
    "compute_capability",
    "driver",
    "cuda",
    "rocm",
    "cpus",
    "memory_mib",
    "disk_mib",
    "labels",
    "volumes",
    "env",
    "workdir",
    "port",
    "restart",
    "max_restarts",
    "retry_max_attempts",
    "spread",
    "priority",
    "on_replica_end",
    "on_worker_loss",
    "on_gpu_fault",
    "lost_after_seconds",
    "lost_after_silent_seconds",
    "stop_after_seconds",
    "timeout_seconds",
    "start_timeout_seconds",
    "stop_signal",
    "stop_grace_seconds",
    "check",
    "gpu_ids",
    "ports",
)
# Keys added after 0.1.0, with their defaults. A stored idempotency digest must not change when a key is added.
_ADDED_KEYS: Mapping[str, object] = {"check": None, "gpu_ids": None, "ports": 1}
# What null may stand for: nothing (no workdir, no limit), or "what fits the kind". Elsewhere null is a mistake.
_NULLABLE = frozenset(
    (
        "name",
        "accelerator",
        "gpu_model",
        "gpu_memory_mib",
        "vendor",
        "compute_capability",
        "driver",
        "cuda",
        "rocm",
        "workdir",
        "port",
        "restart",
        "max_restarts",
        "retry_max_attempts",
        "lost_after_silent_seconds",
        "stop_after_seconds",
        "timeout_seconds",
        "start_timeout_seconds",
        "check",
        "gpu_ids",
    )
)
_RETRY_MAX_ATTEMPTS_OF_SERVICE = 10


def merged(document: Json, changes: Mapping[str, Any]) -> Json:
    """A JSON merge patch (RFC 7396) applied: null takes a key away, an object is merged key by key."""
    made = dict(document)
    for key, value in changes.items():
        if value is None:
            made.pop(key, None)
        elif isinstance(value, dict):
            before = made.get(key)
            made[key] = merged(before if isinstance(before, dict) else {}, value)
        else:
            made[key] = value
    return made


class SubmitRequest(Struct, frozen=True, kw_only=True):
    spec: JobSpec
    name_is_derived: bool
    """No name was given; the one in `spec` is made from the command, and may get a suffix."""

    @property
    def digest(self) -> str:
        """Equal for two requests that ask for the same, however they are written. For Idempotency-Key."""
        import hashlib  # the clients, which do not need it, start faster without

        document = spec_to_json(self.spec) | {"name_is_derived": self.name_is_derived}
        document = {key: value for key, value in document.items() if (key, value) not in _ADDED_KEYS.items()}
        return hashlib.sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def parse_submit(body: bytes, *, max_bytes: int = BODY_BYTES_MAX) -> SubmitRequest:
    """The body of POST /v1/jobs, or InvalidRequest."""
    return submit_from_json(parse_json(body, max_bytes))


def spec_from_json(document: object) -> JobSpec:
    """The inverse of spec_to_json, for a specification with a name of its own."""
    return submit_from_json(document).spec


def submit_from_json(document: object) -> SubmitRequest:
    if isinstance(document, dict):
        document = {key: value for key, value in document.items() if value is not None or key not in _NULLABLE}
    fields = Fields(document, SPEC_KEYS)
    kind = cast("Literal['service', 'batch']", fields.one_of("kind", ("service", "batch"), "batch"))
    argv = _command(fields)
    derived = not fields.given("name")
    name = name_from_command(argv) if derived else checked_name(fields.text("name", ""))
    if kind == "batch":
        _check_batch(fields)
    spec = JobSpec(
        kind=kind,
        name=name,
        argv=argv,
        env=fields.text_pairs("env"),
        workdir=_workdir(fields),
        replicas=fields.whole("replicas", 1, 1, REPLICAS_MAX),
        requirements=_requirements(fields),
        port=fields.flag("port", kind == "service"),
        restart=cast(RestartWhen, fields.one_of("restart", RESTART_WHEN, "always" if kind == "service" else "never")),
        max_restarts=fields.whole("max_restarts", 0, 0, 1_000_000) if fields.given("max_restarts") else None,
        retry_max_attempts=fields.whole(
            "retry_max_attempts", _RETRY_MAX_ATTEMPTS_OF_SERVICE if kind == "service" else 0, 0, 1_000_000
        ),
        spread=cast("Literal['node', 'any']", fields.one_of("spread", SPREADS, "node")),
        priority=fields.whole("priority", 50, 0, 100),
        on_replica_end=cast("Literal['stop', 'keep']", fields.one_of("on_replica_end", ON_REPLICA_END, "stop")),
        on_worker_loss=cast(
            "Literal['replica', 'service']", fields.one_of("on_worker_loss", ON_WORKER_LOSS, "replica")
        ),
        on_gpu_fault=cast("Literal['move', 'keep']", fields.one_of("on_gpu_fault", ON_GPU_FAULT, "move")),
        lost_after_seconds=fields.number("lost_after_seconds", LOST_AFTER_SECONDS, 0.0, DURATION_MAX),
        lost_after_silent_seconds=fields.number("lost_after_silent_seconds", 0.0, 0.0, DURATION_MAX)
        if fields.given("lost_after_silent_seconds")
        else None,
        stop_after_seconds=fields.number("stop_after_seconds", 0.0, STOP_AFTER_SECONDS_MIN, DURATION_MAX)
        if fields.given("stop_after_seconds")
        else None,
        timeout_seconds=_seconds(fields, "timeout_seconds"),
        start_timeout_seconds=_seconds(fields, "start_timeout_seconds"),
        stop_signal=fields.one_of("stop_signal", SIGNALS, "TERM"),
        stop_grace_seconds=fields.number("stop_grace_seconds", 10.0, 0.0, DURATION_MAX),
        check=_health_check(fields),
        gpu_ids=cast(GpuIds, fields.one_of("gpu_ids", GPU_IDS, "")) if fields.given("gpu_ids") else None,
        ports=fields.whole("ports", 1, 1, PORTS_MAX),
    )
    return SubmitRequest(spec=spec, name_is_derived=derived)


def _health_check(fields: Fields) -> HealthCheck | None:
    if not fields.given("check"):
        return None
    document = fields.raw("check")
    Fields(document, tuple(CHECK_KEYS), "check")
    return check_from_json(cast(Json, document), "check.{}".format)


def _command(fields: Fields) -> tuple[str, ...]:
    if isinstance(fields.raw("command"), str):
        raise InvalidRequest(
            f"command: {shown(fields.raw('command'))} is a string, not an array of strings",
            hint='write ["sh", "-c", "…"] to have a shell read it',
        )
    argv = fields.texts("command")
    if not argv or not argv[0]:
        raise InvalidRequest("command: there is no program in it", hint='write it like ["python", "train.py"]')
    return argv


def _workdir(fields: Fields) -> str | None:
    workdir = fields.text_or_none("workdir")
    if workdir is not None and (not workdir.startswith("/") or "\0" in workdir):
        raise InvalidRequest(f"workdir: {shown(workdir)} is not an absolute path", hint="write it from / on")
    return workdir


def _check_batch(fields: Fields) -> None:
    """What only services have. Said here with the keys' names; JobSpec would say it in the command line's words."""
    if fields.flag("port", False):
        raise InvalidRequest(
            "port: true is for services; a batch has no port", hint='leave out port, or write "kind": "service"'
        )
    if fields.given("restart") and fields.raw("restart") != "never":
        raise InvalidRequest(
            f"restart: {shown(fields.raw('restart'))} is for services; a batch runs once",
            hint='leave out restart, or write "kind": "service"',
        )
    for key in ("max_restarts", "start_timeout_seconds", "check"):
        if fields.given(key):
            raise InvalidRequest(
                f"{key}: {shown(fields.raw(key))} is for services; a batch runs once",
                hint=f'leave out {key}, or write "kind": "service"',
            )


def _requirements(fields: Fields) -> Requirements:
    gpus_milli = parse_gpus(fields.number("gpus", 0, 0, 1024))
    accelerator = fields.text_or_none("accelerator")
    if accelerator is not None:
        fields.one_of("accelerator", ACCELERATOR_KINDS, "")
    models = (fields.text("gpu_model", ""),) if isinstance(fields.raw("gpu_model"), str) else fields.texts("gpu_model")
    memory_mib = fields.whole("gpu_memory_mib", 0, 0, MIB_MAX)
    vendor = fields.text_or_none("vendor")
    versions = {
        key: parse(fields.text(key, ""), key) if fields.given(key) else ""
        for key, parse in (
            ("compute_capability", parse_capability),
            ("driver", parse_range),
            ("cuda", parse_range),
            ("rocm", parse_range),
        )
    }
    which = {"gpu_model": models, "gpu_memory_mib": memory_mib, "vendor": vendor, **versions}
    for key, value in which.items():
        if value and not gpus_milli:
            raise InvalidRequest(
                f"{key}: {shown(fields.raw(key))} says which GPUs, but gpus is 0",
                hint='add "gpus": 1 (or a share such as 0.5)',
            )
    return Requirements(
        accelerator=accelerator,
        gpus_milli=gpus_milli,
        gpu_models=checked_gpu_models("gpu_model", models),
        gpu_memory_mib=memory_mib,
        vendor=vendor,
        compute_capability=versions["compute_capability"],
        driver=versions["driver"],
        cuda=versions["cuda"],
        rocm=versions["rocm"],
        cpus_milli=_cpus_milli(fields),
        memory_mib=fields.whole("memory_mib", 0, 0, MIB_MAX),
        disk_mib=fields.whole("disk_mib", 0, 0, MIB_MAX),
        labels=fields.text_pairs("labels"),
        volumes=checked_volumes("volumes", fields.texts("volumes")),
    )


def _cpus_milli(fields: Fields) -> int:
    cpus = fields.number("cpus", 0, 0, 100_000)
    milli = round(cpus * MILLI)
    if abs(milli - cpus * MILLI) > 1e-6 or (milli == 0 and cpus > 0):
        raise InvalidRequest(f"cpus: {shown(cpus)} is finer than a thousandth", hint="write 4 or 0.5")
    return milli


def _seconds(fields: Fields, key: str) -> float | None:
    return fields.number(key, 0, 0.001, DURATION_MAX) if fields.given(key) else None


def spec_to_json(spec: JobSpec) -> Json:
    """Every key of a specification, as POST /v1/jobs takes it."""
    needs = spec.requirements
    return {
        "kind": spec.kind,
        "name": spec.name,
        "command": list(spec.argv),
        "replicas": spec.replicas,
        "accelerator": needs.accelerator,
        "gpus": share(needs.gpus_milli),
        "gpu_model": list(needs.gpu_models),
        "gpu_memory_mib": needs.gpu_memory_mib,
        "vendor": needs.vendor,
        "compute_capability": needs.compute_capability or None,
        "driver": needs.driver or None,
        "cuda": needs.cuda or None,
        "rocm": needs.rocm or None,
        "cpus": share(needs.cpus_milli),
        "memory_mib": needs.memory_mib,
        "disk_mib": needs.disk_mib,
        "labels": dict(needs.labels),
        "volumes": list(needs.volumes),
        "env": dict(spec.env),
        "workdir": spec.workdir,
        "port": spec.port,
        "restart": spec.restart,
        "max_restarts": spec.max_restarts,
        "retry_max_attempts": spec.retry_max_attempts,
        "spread": spec.spread,
        "priority": spec.priority,
        "on_replica_end": spec.on_replica_end,
        "on_worker_loss": spec.on_worker_loss,
        "on_gpu_fault": spec.on_gpu_fault,
        "lost_after_seconds": spec.lost_after_seconds,
        "lost_after_silent_seconds": spec.lost_after_silent_seconds,
        "stop_after_seconds": spec.stop_after_seconds,
        "timeout_seconds": spec.timeout_seconds,
        "start_timeout_seconds": spec.start_timeout_seconds,
        "stop_signal": spec.stop_signal,
        "stop_grace_seconds": spec.stop_grace_seconds,
        "check": None if spec.check is None else check_to_json(spec.check),
        "gpu_ids": spec.gpu_ids,
        "ports": spec.ports,
    }


def share(milli: int) -> int | float:
    """Thousandths as people write them: 2, 0.5."""
    return milli // MILLI if milli % MILLI == 0 else milli / MILLI


# --- other bodies ---------------------------------------------------------------------------------------------------


def parse_empty(body: bytes) -> None:
    """No body, or {}."""
    if body.strip():
        Fields(parse_json(body), ())


def parse_restart(body: bytes) -> tuple[int, ...] | None:
    """The replicas to restart; None: all of them."""
    if not body.strip():
        return None
    fields = Fields(parse_json(body), ("replicas",))
    if not fields.given("replicas"):
        return None
    replicas = fields.raw("replicas")
    if not isinstance(replicas, list) or not replicas or len(replicas) > REPLICAS_MAX:
        raise InvalidRequest(
            f"replicas: {shown(replicas)} is not an array of indexes", hint="write [0], or leave it out"
        )
    for index in replicas:
        if not _is_whole(index) or not 0 <= index < REPLICAS_MAX:
            raise InvalidRequest(f"replicas: {shown(index)} is not a replica's index", hint="write [0, 1]")
    return tuple(sorted({int(index) for index in replicas}))


def parse_scale(body: bytes) -> int:
    """How many replicas there shall be."""
    fields = Fields(parse_json(body), ("replicas",))
    if not fields.given("replicas"):
        raise InvalidRequest("replicas: is missing", hint='write {"replicas": 3}')
    if _is_whole(fields.raw("replicas")) and fields.raw("replicas") == 0:
        raise InvalidRequest("replicas: a service has one at least, not 0", hint="gpulayer job cancel JOB ends it")
    return fields.whole("replicas", 1, 1, REPLICAS_MAX)


def parse_stop(body: bytes) -> tuple[int, bool]:
    """Which replica, and whether none takes its place."""
    fields = Fields(parse_json(body), ("replica", "shrink"))
    if not fields.given("replica"):
        raise InvalidRequest("replica: is missing", hint='write {"replica": 0}; job cancel stops all of them')
    return fields.whole("replica", 0, 0, REPLICAS_MAX - 1), fields.flag("shrink", False)


MAX_UNAVAILABLE = 1
MIN_HEALTHY_SECONDS = 5.0


class UpdateRequest(Struct, frozen=True, kw_only=True):
    """One of `changes` (a merge patch of the specification) and `spec` (a whole one); neither: `to` says which."""

    changes: Mapping[str, Any] | None = None
    spec: Mapping[str, Any] | None = None
    renews: bool = False
    """Also what would run the same as before is replaced."""
    to: int | None = None
    """An earlier revision; None: the one before the update that is under way, else the last that was complete."""
    revision: int | None = None
    """The one that whoever asks has seen; None: any."""
    max_unavailable: int
    min_healthy_seconds: float


_PACE = ("max_unavailable", "min_healthy_seconds")


def parse_update(body: bytes) -> UpdateRequest:
    fields = Fields(parse_json(body), ("changes", "spec", "revision", "renew", *_PACE))
    changes, spec = (_object_or_none(fields, key) for key in ("changes", "spec"))
    if (changes is None) == (spec is None):
        raise InvalidRequest(
            "one of changes and spec is needed, and not both",
            hint='write {"changes": {"command": ["python", "v2"]}}',
        )
    if changes is not None:
        Fields(changes, SPEC_KEYS, "changes")  # null for a key that there is not would change nothing, without a word
        if changes.get("check") is not None:
            Fields(changes["check"], tuple(CHECK_KEYS), "check")
    revision = fields.whole("revision", 1, 1, 2**53) if fields.given("revision") else None
    renews = fields.flag("renew", False)
    return UpdateRequest(changes=changes, spec=spec, revision=revision, renews=renews, **_pace(fields))


def parse_rollback(body: bytes) -> UpdateRequest:
    fields = Fields(parse_json(body) if body.strip() else {}, ("to", *_PACE))
    to = fields.whole("to", 1, 1, 2**53) if fields.given("to") else None
    return UpdateRequest(to=to, **_pace(fields))


def _pace(fields: Fields) -> dict[str, Any]:
    return {
        "max_unavailable": fields.whole("max_unavailable", MAX_UNAVAILABLE, 1, REPLICAS_MAX),
        "min_healthy_seconds": fields.number("min_healthy_seconds", MIN_HEALTHY_SECONDS, 0.0, DURATION_MAX),
    }


def _object_or_none(fields: Fields, key: str) -> Json | None:
    value = fields.raw(key)
    if value is not None and not isinstance(value, dict):
        raise InvalidRequest(f"{key}: {shown(value)} is not an object", hint=f'write {{"{key}": {{"gpus": 2}}}}')
    return value


def parse_token(body: bytes) -> tuple[Role, str]:
    """Role and label of a token to be made."""
    fields = Fields(parse_json(body), ("role", "label"))
    if not fields.given("role"):
        raise InvalidRequest("role: is missing", hint="use one of " + ", ".join(ROLES))
    role = cast(Role, fields.one_of("role", ROLES, ""))
    label = fields.text("label", "")
    if not TOKEN_LABEL.fullmatch(label):
        raise InvalidRequest(
            f"label: {shown(label)} is not a label", hint="use at most 200 characters, and no control characters"
        )
    return role, label


def parse_join_token_request(body: bytes) -> tuple[int, float, str, str | None]:
    """How many hosts it lets in, for how many seconds, by which host they are told to join (empty: this one's), and
    the one node that it is for, by name or id (None: it is for new hosts)."""
    fields = Fields(parse_json(body) if body.strip() else {}, ("uses", "lasts_seconds", "advertise", "node"))
    uses = fields.whole("uses", 1, 1, JOIN_USES_MAX)
    seconds = fields.number("lasts_seconds", JOIN_SECONDS, 1, JOIN_SECONDS_MAX)
    advertise = fields.text("advertise", "").strip("[]")
    if advertise and not HOST.fullmatch(advertise):
        raise InvalidRequest(
            f"advertise: {shown(advertise)} is no address and no name", hint="write it like 10.0.0.5, without a port"
        )
    node = fields.text_or_none("node")
    if node is None:
        return uses, seconds, advertise, None
    if not NAME_PATTERN.fullmatch(node):
        raise InvalidRequest(f"node: {shown(node)} is no name and no id of a node", hint="see gpulayer node list")
    if uses != 1:
        raise InvalidRequest(
            f"uses: a join token for one node has one use, not {uses}",
            hint="leave out uses; without node it is for new hosts, as many as it has uses",
        )
    return uses, seconds, advertise, node


def parse_node_leaves(body: bytes) -> tuple[NodeId, bool]:
    """Which node leaves, and whether what runs there shall be stopped."""
    fields = Fields(parse_json(body), ("node", "stop_all"))
    return NodeId(fields.text("node", "")), fields.flag("stop_all", False)


def parse_recover(body: bytes) -> bool:
    """Whether it is to be done, and not only to be told what would become of it."""
    if not body.strip():
        return False
    return Fields(parse_json(body), ("confirmed",)).flag("confirmed", False)


def parse_leave(body: bytes) -> bool:
    """Whether everything shall be stopped first."""
    if not body.strip():
        return False
    return Fields(parse_json(body), ("stop_all",)).flag("stop_all", False)


def parse_drain(body: bytes) -> float | None:
    """Seconds until what has no other place is stopped; None: it may stay."""
    if not body.strip():
        return None
    document = parse_json(body)
    if isinstance(document, dict) and document.get("deadline_seconds") is None:
        document = {key: value for key, value in document.items() if key != "deadline_seconds"}
    fields = Fields(document, ("deadline_seconds",))
    given = fields.given("deadline_seconds")
    return fields.number("deadline_seconds", 0.0, 0.0, DURATION_MAX) if given else None


def parse_block(body: bytes) -> tuple[str, float, str]:
    """Of which GPU (empty: the whole node), for how many seconds, and why."""
    fields = Fields(parse_json(body) if body.strip() else {}, ("gpu", "lasts_seconds", "reason"))
    seconds = fields.number("lasts_seconds", BLOCK_SECONDS, 1.0, BLOCK_SECONDS_MAX)
    reason = fields.text("reason", "")
    if len(reason) > BLOCK_REASON_CHARS_MAX:
        raise InvalidRequest(
            f"reason: {len(reason)} characters, {BLOCK_REASON_CHARS_MAX} at most",
            hint="every node keeps it: write the rest elsewhere",
        )
    return fields.text_or_none("gpu") or "", seconds, reason


def parse_unblock(body: bytes) -> str:
    """Of which GPU; empty: the node and all of its GPUs."""
    return Fields(parse_json(body) if body.strip() else {}, ("gpu",)).text_or_none("gpu") or ""


def parse_removal(body: bytes) -> bool:
    """Whether what may run on that node is given up."""
    return Fields(parse_json(body) if body.strip() else {}, ("abandon_replicas",)).flag("abandon_replicas", False)


def checked_idempotency_key(key: str) -> str:
    if not IDEMPOTENCY_KEY.fullmatch(key):
        raise InvalidRequest(
            f"Idempotency-Key: {shown(key)} is not a key", hint="use 1 to 128 printable ASCII characters without spaces"
        )
    return key


# --- errors ---------------------------------------------------------------------------------------------------------

_STATUS_OF_CODE: dict[str, int] = {
    "invalid_request": 400,
    "permission_denied": 403,
    "not_found": 404,
    "method_not_allowed": 405,
    "request_timeout": 408,
    "refused": 409,
    "idempotency_conflict": 409,
    "too_large": 413,
    "unsupported_media_type": 415,
    "unreachable": 503,
    "storage_failed": 507,
    "disk_full": 507,
}
_STATUS_OF_KIND: tuple[tuple[type[GpulayerError], int], ...] = (
    (InvalidRequest, 400),
    (PermissionDenied, 403),
    (NotFound, 404),
    (Refused, 409),
    (Unreachable, 503),
    (StorageFailed, 507),
)
_KIND_OF_STATUS: dict[int, type[GpulayerError]] = {
    400: InvalidRequest,
    401: PermissionDenied,
    403: PermissionDenied,
    404: NotFound,
    405: InvalidRequest,
    408: InvalidRequest,
    409: Refused,
    413: InvalidRequest,
    415: InvalidRequest,
    431: InvalidRequest,
    502: Unreachable,
    503: Unreachable,
    504: Unreachable,
    507: StorageFailed,
}


def status_of(error: GpulayerError) -> int:
    """The HTTP status that fits: by code, else by class."""
    if error.code in _STATUS_OF_CODE:
        return _STATUS_OF_CODE[error.code]
    return next((status for kind, status in _STATUS_OF_KIND if isinstance(error, kind)), 500)


def error_to_json(error: GpulayerError) -> Json:
    return {"code": error.code, "message": error.message, "hint": error.hint}


def error_from_json(document: object, status: int) -> GpulayerError:
    """The error that an answer carries: its class by code, else by status. What a proxy answered is one too."""
    found = document if isinstance(document, Mapping) else {}
    code, message, hint = (found.get(key) for key in ("code", "message", "hint"))
    kind = BY_CODE.get(code) if isinstance(code, str) else None
    if kind is None:
        kind = _KIND_OF_STATUS.get(status, GpulayerError)
    if not (isinstance(message, str) and message):
        message = f"what answers there is no gpulayer: status {status}, without a word of it"
        hint = "look at host and port (a node's API is on 7450 unless --api-port says another), and for a proxy between"
    return kind(
        message,
        hint=hint if isinstance(hint, str) else "",
        code=code if isinstance(code, str) and code else None,
    )


# --- answers --------------------------------------------------------------------------------------------------------


def dump(document: object) -> bytes:
    """One document as compact UTF-8 on one line. A lone surrogate (in a file name, say) becomes its JSON escape."""
    text = json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return text.encode("utf-8", "backslashreplace")


def token_to_json(token: Token) -> Json:
    return {
        "id": token.id,
        "role": token.role,
        "label": token.label,
        "created_at_utc": token.created_at_utc,
        "uses_left": None,
        "expires_at_utc": None,
        "node": None,
    }


def join_token_to_json(token: JoinToken, node: str | None) -> Json:
    """`node`: the name of the one that it is for; None: it is for new hosts."""
    return {
        "id": token.id,
        "role": "join",
        "label": "",
        "created_at_utc": token.created_at_utc,
        "uses_left": token.uses_left,
        "expires_at_utc": token.expires_at_utc,
        "node": node,
    }


def key_ring_to_json(ring: KeyRing) -> Json:
    """Ids and states of the gossip keys; the first one seals."""
    return {
        "version": ring.version,
        "rotation": ring.rotation or None,
        "changed_at_utc": ring.changed_at_utc,
        "ring": [
            {"id": f"{key.id:08x}", "installed_at_utc": key.installed_at_utc, "seals": place == 0}
            for place, key in enumerate(ring.keys)
        ],
    }


def reason_to_json(reason: Reason | None) -> Json | None:
    return None if reason is None else {"code": reason.code, "text": reason.text, "hint": reason.hint}


def exit_to_json(exit: Exit | None) -> Json | None:
    if exit is None:
        return None
    return {
        "run": exit.run,
        "code": exit.code,
        "signal": exit.signal,
        "ended_by": exit.ended_by,
        "ended_at_utc": exit.ended_at_utc,
        "uptime_seconds": exit.uptime_seconds,
        "text": _exit_text(exit),
    }


def _exit_text(exit: Exit) -> str:
    if exit.ended_by == "spawn_failed":
        return "could not be executed"
    if exit.code is not None:
        how = f"exit code {exit.code}"
    elif exit.signal is not None:
        how = f"ended by signal {exit.signal_text}"
    else:
        return f"how it ended is unknown ({exit.ended_by.replace('_', ' ')})"
    why = "" if exit.ended_by == "itself" else f" ({exit.ended_by.removeprefix('stop:').replace('_', ' ')})"
    return f"{how} after {exit.uptime_seconds:.1f} s{why}"


def devices_to_json(devices: Iterable[DeviceShare]) -> list[Json]:
    return [{"uuid": device.uuid, "share": share(device.milli)} for device in devices]


def job_summary(view: JobView, spec: JobSpec) -> Json:
    return {
        "id": view.id,
        "name": view.name,
        "kind": view.kind,
        "state": view.state,
        "reason": reason_to_json(view.reason),
        "warning": reason_to_json(view.warning),
        "crash_looping": view.crash_loop is not None,
        "revision": view.revision,
        "replicas": spec.replicas,
        "ready": view.ready,
        "restarts": view.restarts,
        "gpus": share(spec.requirements.gpus_milli),
        "priority": spec.priority,
        "submitted_at_utc": view.submitted_at_utc,
        "ended_at_utc": view.ended_at_utc,
    }


def job_status(
    view: JobView, spec: JobSpec, *, sandboxes: Mapping[int, str], last_lines: Mapping[int, Sequence[str]]
) -> Json:
    """`sandboxes` and `last_lines` by replica, where there is anything to be shown."""
    rollout, back = view.rollout, view.rolled_back
    return job_summary(view, spec) | {
        "command": list(spec.argv),
        "on_replica_end": spec.on_replica_end,
        "rollout": None
        if rollout is None
        else {
            "since_utc": rollout.since_utc,
            "max_unavailable": rollout.max_unavailable,
            "min_healthy_seconds": rollout.min_healthy_seconds,
            "back_to": rollout.back_to,
        },
        "rolled_back": None if back is None else {"revision": back.revision, "reason": reason_to_json(back.reason)},
        "replicas": [
            replica_status(replica, sandboxes.get(replica.index), last_lines.get(replica.index, ()))
            for replica in view.replicas
        ],
    }


def replica_status(view: ReplicaView, sandbox: str | None, last_lines: Sequence[str]) -> Json:
    return {
        "index": view.index,
        "state": view.state,
        "reason": reason_to_json(view.reason),
        "next": view.next or None,
        "node": view.node or None,
        "endpoint": str(view.endpoint) if view.endpoint is not None else None,
        "endpoint_verified": view.is_verified if view.endpoint is not None else None,
        "attempt": view.attempt,
        "run": view.run,
        "pid": view.pid,
        "restarts": view.restarts,
        "started_at_utc": view.started_at_utc,
        "ready_since_utc": view.ready_since_utc,
        "next_start_at_utc": view.next_start_at_utc,
        "devices": devices_to_json(view.devices),
        "last_exit": exit_to_json(view.last_exit),
        "warning": reason_to_json(view.warning),
        "revision": view.revision or None,
        "successor": _successor_to_json(view.successor),
        "check": status_to_json(view.check),
        "crash_looping": view.crash_loop is not None,
        "surplus": view.is_surplus,
        "sandbox": sandbox,
        "last_lines": list(last_lines),
    }


def _successor_to_json(successor: Successor | None) -> Json | None:
    if successor is None:
        return None
    return {
        "revision": successor.revision,
        "state": successor.state,
        "node": successor.node or None,
        "reason": reason_to_json(successor.reason),
    }


def event_to_json(event: Event, offset: str, job_name: str, node_name: str) -> Json:
    return {
        "offset": offset,
        "at_utc": event.at_utc,
        "source": event.source,
        "kind": event.kind,
        "job": event.job or None,
        "job_name": job_name or None,
        "replica": event.replica,
        "node": node_name or None,
        "text": event.text,
        "data": dict(event.data),
    }


def accelerator_to_json(device: Accelerator) -> Json:
    """A device as its node knows it, whoever of ours holds it."""
    return {
        "uuid": device.uuid,
        "index": device.index,
        "kind": device.kind,
        "vendor": device.vendor,
        "model": device.model,
        "memory_mib": device.memory_mib,
        "compute_capability": device.compute_capability or None,
        "pci_bus_id": device.pci_bus_id or None,
        "numa_node": device.numa_node,
        "nvlink_peers": list(device.nvlink_peers),
        "parent": device.parent or None,
        "source": device.source,
        "unhealthy": device.unhealthy or None,
        "foreign": device.foreign or None,
        "foreign_share": share(device.foreign_milli),
    }
