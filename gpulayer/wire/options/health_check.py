"""The kind of option whose value is a health check."""

from gpulayer.model.jobs.services import check
from gpulayer.model.units import format_exact_duration
from gpulayer.wire.api.fields import Fields, Json
from gpulayer.wire.api.schema_parts import array, number, one_of, or_null, record, ref, text, whole
from gpulayer.wire.options.kind import OptionKind

_CHECK_SECONDS = number("Seconds.", minimum=check.SECONDS_MIN, maximum=check.SECONDS_MAX)
CHECK_KEYS: dict[str, Json] = {
    "path": or_null(
        text("The path of an HTTP check.", pattern=f"^{check.PATH_PATTERN}$", maxLength=check.PATH_CHARS_MAX)
    ),
    "method": or_null(one_of(check.METHODS, "Default: GET, or POST with a body.")),
    "body": or_null(text("Not with GET or HEAD.", maxLength=check.TEXT_CHARS_MAX)),
    "headers": or_null(
        array(
            text("Name: value", pattern=f"^{check.HEADER_PATTERN}$", maxLength=check.HEADER_CHARS_MAX),
            maxItems=check.HEADERS_MAX,
        )
    ),
    "status": or_null(text("The statuses that pass. Default: 200-399.", pattern=f"^{check.STATUS_PATTERN}$")),
    "command": or_null(
        text("A command for sh -c, instead of a path.", pattern=r"^[^\u0000]+$", maxLength=check.TEXT_CHARS_MAX)
    ),
    "interval_seconds": or_null(_CHECK_SECONDS) | {"default": 5},
    "timeout_seconds": or_null(_CHECK_SECONDS) | {"default": 10},
    "unready_after": or_null(whole(1, check.FAILURES_MAX, "Consecutive failures.")) | {"default": 3},
    "restart_after": or_null(whole(0, check.FAILURES_MAX, "Consecutive failures: at least unready_after, or 0: never."))
    | {"default": 6},
}


class Check(OptionKind):
    """An object in JSON, a table in a job file, and several flags (cli/jobs/check_options.py)."""

    python_type = "str | Check"
    json_type = "CheckSpecification"

    def from_json(self, fields: Fields, key: str) -> check.HealthCheck:
        Fields(fields.raw(key), tuple(check.OPTIONS), key)  # rejects unknown keys
        return check.check_from_json(fields.mapping(key), f"{key}.{{}}".format)

    def to_json(self, value: check.HealthCheck) -> Json:
        return check.check_to_json(value)

    def to_toml(self, value: Json) -> Json:
        return {
            name.removesuffix("_seconds"): format_exact_duration(each) if name.endswith("_seconds") else each
            for name, each in value.items()
            if each is not None
        }

    def request_schema(self) -> Json:
        return ref("Check")

    def response_schema(self) -> Json:
        return record(**CHECK_KEYS)
