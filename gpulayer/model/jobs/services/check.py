"""A service's health check: its definition, its JSON form, and the result of running it."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Literal

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest

CheckStage = Literal["starting", "healthy", "unhealthy", "trial"]

METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
# These limits keep a job's Raft entry and its assignments small.
PATH_CHARS_MAX = 2048
TEXT_CHARS_MAX = 16 * 1024
HEADERS_MAX = 16
HEADER_CHARS_MAX = 2048
SECONDS_MIN = 0.1
SECONDS_MAX = 3600.0
FAILURES_MAX = 1000
# The start of a response or of a command's output. Gossip carries it to every node.
OUTPUT_CHARS_MAX = 200

PATH_PATTERN = r"/[!-~]*"
HEADER_PATTERN = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~]*"
# The checker frames the request itself.
FRAMING_HEADERS = ("connection", "content-length", "transfer-encoding")
STATUS_PATTERN = r"[1-5][0-9]{2}(?:-[1-5][0-9]{2})?(?:, ?[1-5][0-9]{2}(?:-[1-5][0-9]{2})?){0,15}"

HTTP_KEYS = ("path", "method", "body", "headers", "status")
# JSON key -> command-line option.
OPTIONS: Mapping[str, str] = {
    "path": "check",
    "method": "check-method",
    "body": "check-body",
    "headers": "check-header",
    "status": "check-status",
    "command": "check-command",
    "interval_seconds": "check-interval",
    "timeout_seconds": "check-timeout",
    "unready_after": "unready-after",
    "restart_after": "restart-after",
}


class InvalidCheck(ValueError):
    """One key of a check is invalid. `{key}` in the texts stands for a key's name, which differs between surfaces."""

    def __init__(self, key: str, problem: str, hint: str) -> None:
        super().__init__(f"{key}: {problem}")
        self.key = key
        self.problem = problem
        self.hint = hint

    def as_request_error(self, name_of: Callable[[str], str]) -> InvalidRequest:
        def named(text: str) -> str:
            return re.sub(r"\{(" + "|".join(OPTIONS) + r")\}", lambda found: name_of(found[1]), text)

        return InvalidRequest(
            f"{name_of(self.key)}: {named(self.problem)}", hint=named(self.hint), field=name_of(self.key)
        )


class HealthCheck(Struct, frozen=True, kw_only=True):
    """An HTTP request to the replica's endpoint (`path`) or a shell command (`command`), with its thresholds."""

    path: str | None = None
    method: str = "GET"
    body: str = ""
    headers: tuple[str, ...] = ()
    """`Name: value`. `${NAME}` in a value is expanded from the replica's environment."""
    status: str = "200-399"
    """The HTTP statuses that pass: numbers and ranges, separated by commas."""
    command: str | None = None
    interval_seconds: float = 5.0
    timeout_seconds: float = 10.0
    unready_after: int = 3
    restart_after: int = 6
    """0: the check never restarts the replica."""

    def __post_init__(self) -> None:
        if self.command is None:
            self._validate_request()
        else:
            self._validate_command(self.command)
        for key, seconds in (("interval_seconds", self.interval_seconds), ("timeout_seconds", self.timeout_seconds)):
            if not SECONDS_MIN <= seconds <= SECONDS_MAX:
                raise InvalidCheck(key, f"{seconds:g} s is out of range", "use between 0.1 seconds and 1 hour")
        for key, count, least in (("unready_after", self.unready_after, 1), ("restart_after", self.restart_after, 0)):
            if not least <= count <= FAILURES_MAX:
                raise InvalidCheck(key, f"{count} is out of range", f"use {least} to {FAILURES_MAX} failures")
        if 0 < self.restart_after < self.unready_after:
            raise InvalidCheck(
                "restart_after",
                f"{self.restart_after} is below {{unready_after}} ({self.unready_after})",
                f"set {{restart_after}} to {self.unready_after} or more (the default is 6), or to 0 for no restarts",
            )

    def _validate_request(self) -> None:
        if self.path is None:
            raise InvalidCheck(
                "path", "the check has neither a path nor a command", "set {path} to /health, or use {command}"
            )
        if not re.fullmatch(PATH_PATTERN, self.path) or len(self.path) > PATH_CHARS_MAX:
            raise InvalidCheck(
                "path",
                f"{self.path!r:.80} is not a URL path",
                f"use a path such as /health, without host or port, percent-encoded, of at most {PATH_CHARS_MAX} "
                "characters",
            )
        if self.method not in METHODS:
            raise InvalidCheck("method", f"{self.method!r:.80} is unknown", "use one of " + ", ".join(METHODS))
        if self.body and self.method in ("GET", "HEAD"):
            raise InvalidCheck("body", f"a {self.method} request has no body", "set {method} to POST")
        _validate_text("body", self.body)
        if len(self.headers) > HEADERS_MAX:
            raise InvalidCheck("headers", f"{len(self.headers)} headers are too many", f"use at most {HEADERS_MAX}")
        for number, header in enumerate(self.headers, start=1):
            _validate_header(number, header)
        if not re.fullmatch(STATUS_PATTERN, self.status) or not all(self._status_ranges()):
            raise InvalidCheck(
                "status", f"{self.status!r:.80} is not a list of HTTP statuses", "use 200, 200-299 or 200,401"
            )

    def _validate_command(self, command: str) -> None:
        if self.path is not None:
            raise InvalidCheck("command", "a check cannot have both a command and a path", "remove {path} or {command}")
        if not command.strip() or "\0" in command:
            raise InvalidCheck("command", "it is empty or contains a NUL byte", "use a command such as 'test -e ready'")
        _validate_text("command", command)
        for key, default in (("method", "GET"), ("body", ""), ("headers", ()), ("status", "200-399")):
            if getattr(self, key) != default:
                raise InvalidCheck(key, "it applies to HTTP checks only", "remove it, or use {path} for an HTTP check")

    def _status_ranges(self) -> list[range]:
        bounds = (part.strip().split("-") for part in self.status.split(","))
        return [range(int(each[0]), int(each[-1]) + 1) for each in bounds]

    def accepts(self, status: int) -> bool:
        """Return whether an HTTP status passes."""
        return any(status in each for each in self._status_ranges())

    @property
    def size(self) -> int:
        """The bytes of its user-supplied text."""
        return sum(len(text.encode()) for text in (self.path or "", self.command or "", self.body, *self.headers))

    @property
    def label(self) -> str:
        """A name for messages. It omits the query and the command line, which may hold secrets."""
        return "check command" if self.path is None else f"{self.method} {self.path.partition('?')[0]:.80}"


def _validate_text(key: str, text: str) -> None:
    if len(text) > TEXT_CHARS_MAX:
        raise InvalidCheck(key, f"{len(text)} characters are too many", f"use at most {TEXT_CHARS_MAX}")
    if any("\ud800" <= char <= "\udfff" for char in text):
        raise InvalidCheck(key, "it is not valid UTF-8", "encode it as UTF-8")


def _validate_header(number: int, header: str) -> None:
    """Errors name the header by position, because its text may be a secret."""
    hint = f"use 'Name: value' on one line, in ASCII, with at most {HEADER_CHARS_MAX} characters"
    if "\n" in header or "\r" in header:
        raise InvalidCheck("headers", f"header {number} contains a newline", hint)
    if not re.fullmatch(HEADER_PATTERN, header) or len(header) > HEADER_CHARS_MAX:
        raise InvalidCheck("headers", f"header {number} is not a valid HTTP header", hint)
    if (name := header.partition(":")[0]).lower() in FRAMING_HEADERS:
        raise InvalidCheck("headers", f"gpulayer sets {name} itself", "remove this header")


# --- JSON -------------------------------------------------------------------------------------------------------------


def check_to_json(check: HealthCheck) -> dict[str, Any]:
    """Return every key. The HTTP keys of a command check are null."""
    document = {key: getattr(check, key) for key in OPTIONS} | {"headers": list(check.headers)}
    return document if check.command is None else document | dict.fromkeys(HTTP_KEYS)


def check_from_json(document: Mapping[str, Any], name_of: Callable[[str], str]) -> HealthCheck:
    """Build a check from known keys; null means the default. Errors name a key as `name_of` does."""
    try:
        keys = {key: _typed(key, value) for key, value in document.items() if value is not None}
        if keys.get("body") and "command" not in keys:
            keys.setdefault("method", "POST")
        return HealthCheck(**keys)
    except InvalidCheck as error:
        raise error.as_request_error(name_of) from None


def _typed(key: str, value: Any) -> Any:
    is_number = isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e18
    if key.endswith("_seconds"):
        if not is_number:
            raise InvalidCheck(key, f"{value!r:.80} is not a number of seconds", "use a number such as 5")
        return float(value)
    if key.endswith("_after"):
        if not is_number or value != int(value):
            raise InvalidCheck(key, f"{value!r:.80} is not a whole number", "use a number of failures, such as 3")
        return int(value)
    if key == "headers":
        if not isinstance(value, list) or not all(isinstance(each, str) for each in value):
            raise InvalidCheck(key, "it is not a list of strings", 'use a list such as ["Name: value"]')
        return tuple(value)
    if not isinstance(value, str):
        hint = 'use a string such as "200,204"' if key == "status" else "put the value in quotes"
        raise InvalidCheck(key, f"expected a string, found {type(value).__name__}", hint)
    return value


# --- results ----------------------------------------------------------------------------------------------------------


class CheckResult(Struct, frozen=True, kw_only=True):
    """The outcome of running a check once."""

    passed: bool
    at_utc: float
    latency_seconds: float
    status: int | None = None
    """The HTTP status or the command's exit code; None if there was none."""
    summary: str = ""
    """`HTTP 503`, `exit code 1`, `timed out after 10s`."""
    output: str = ""
    """The start of the response body or of the command's output, as one printable line. Never in a reason, a log or
    an event: it may echo a secret, and the role read sees those."""


class CheckStatus(Struct, frozen=True, kw_only=True):
    """What the checks of one run have found so far (see core/replica/health.py)."""

    stage: CheckStage = "starting"
    last: CheckResult | None = None
    failures: int = 0
    """Consecutive failures. None are counted while the run is starting."""
    restart_due: bool = False
    """`failures` has reached `restart_after`."""
    start_timed_out: bool = False
    """A run reached its start timeout under this check; set in a replica's status."""
    revision: int = 0
    """The job revision whose check this is; set in a replica's status."""


def result_to_json(result: CheckResult) -> dict[str, Any]:
    return {
        "passed": result.passed,
        "at_utc": result.at_utc,
        "latency_seconds": result.latency_seconds,
        "status": result.status,
        "summary": result.summary,
        "output": result.output,
    }


def status_to_json(status: CheckStatus | None) -> dict[str, Any] | None:
    if status is None:
        return None
    last = None if status.last is None else result_to_json(status.last)
    return {"stage": status.stage, "failures": status.failures, "restart_due": status.restart_due, "last": last}
