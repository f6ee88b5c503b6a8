"""The kinds of options whose value is a number or a boolean."""

from typing import Any

from gpulayer.model.units import format_duration, format_exact_duration, parse_cpus, parse_duration, parse_gpus, share
from gpulayer.wire.api import schema_parts as schema
from gpulayer.wire.api.fields import Fields, Json
from gpulayer.wire.options import arguments
from gpulayer.wire.options.kind import OptionKind


class Flag(OptionKind):
    """A boolean. On the command line and in a job file, it is given to get the opposite of its default."""

    python_type = "bool"
    json_type = "bool"
    flag_type = bool
    metavar = ""
    toml_types = (bool,)
    toml_text = "true or false"
    has_toml_alias = True
    schema_has_default = True

    def from_json(self, fields: Fields, key: str) -> bool:
        return fields.flag(key)

    def from_python(self, key: str, value: Any) -> bool:
        return arguments.flag(key, value, self.option.help)

    def from_flag(self, value: bool) -> bool:
        return value != bool(self.option.default)

    def to_toml(self, value: bool) -> bool:
        return value != bool(self.option.default)

    def default_in_help(self, value: bool) -> str:
        return ""

    def request_schema(self) -> Json:
        return {"type": "boolean"}

    def response_schema(self) -> Json:
        return self.request_schema()


class _Whole(OptionKind):
    json_type = "int"

    def from_json(self, fields: Fields, key: str) -> int:
        return fields.whole(key, int(self.option.least), int(self.option.most))

    def request_schema(self) -> Json:
        return schema.whole(int(self.option.least), int(self.option.most))

    def response_schema(self) -> Json:
        has_fixed_scale = self.option.attribute == "priority"
        return self.request_schema() if has_fixed_scale else schema.whole(int(self.option.least))


class Count(_Whole):
    """A whole number from the option's `least` to its `most`."""

    python_type = "int"
    flag_type = int
    metavar = "N"
    toml_types = (int,)
    toml_text = "a whole number"
    schema_has_default = True

    def from_python(self, key: str, value: Any) -> int:
        return arguments.whole(key, value)


class Attempts(Count):
    """A count that is a `gl.Retry` in Python."""

    python_type = "Retry"
    schema_has_default = False

    def from_python(self, key: str, value: Any) -> int:
        if not isinstance(value, arguments.Retry):
            raise arguments.wrong("retry", value, "a gl.Retry", "use a value such as retry=gl.Retry(max_attempts=3)")
        return value.max_attempts

    def from_flag(self, value: int) -> arguments.Retry:
        return arguments.Retry(max_attempts=value)


class Size(_Whole):
    """MiB in the model and in JSON, and a text such as 24GiB elsewhere."""

    none_is_default = True
    metavar = "SIZE"
    flag_help = " A size such as 24GiB."
    schema_help = " In MiB."

    def from_python(self, key: str, value: Any) -> int:
        return arguments.size_mib(key, value)

    def to_toml(self, value: int) -> str:
        return f"{value}MiB"


class Seconds(OptionKind):
    """A duration, such as 90s on the command line."""

    python_type = "float"
    json_type = "float"
    metavar = "DURATION"
    schema_help = " In seconds."
    schema_has_default = True

    def from_json(self, fields: Fields, key: str) -> float:
        return fields.number(key, self.option.least, self.option.most)

    def from_python(self, key: str, value: Any) -> float:
        return arguments.seconds(key, value)

    def from_flag(self, value: str) -> float:
        return parse_duration(value, self.option.cli)

    def to_toml(self, value: float) -> str:
        return format_exact_duration(value)

    def default_in_help(self, value: float) -> str:
        return format_duration(value)

    def request_schema(self) -> Json:
        return schema.number(minimum=self.option.least, maximum=self.option.most)

    def response_schema(self) -> Json:
        return schema.number()


class _Thousandths(OptionKind):
    """A number that the model stores in thousandths."""

    python_type = "int | float | str"
    json_type = "float"
    metavar = "N"
    toml_text = "a number"

    def to_json(self, value: int) -> float:
        return share(value)


class Gpus(_Thousandths):
    toml_types = (int, float)
    schema_has_default = True

    def from_json(self, fields: Fields, key: str) -> int:
        return parse_gpus(fields.number(key, 0, 1024), key)

    def from_python(self, key: str, value: Any) -> int:
        return parse_gpus(arguments.quantity(key, value), key)

    def request_schema(self) -> Json:
        return {"anyOf": [schema.whole(0, 1024), schema.number(minimum=0, maximum=1, multipleOf=0.001)]}

    def response_schema(self) -> Json:
        return schema.number(minimum=0)


class Cpus(_Thousandths):
    toml_types = (int, float, str)

    def from_json(self, fields: Fields, key: str) -> int:
        return parse_cpus(fields.number(key, 0, 100_000), key)

    def from_python(self, key: str, value: Any) -> int:
        return parse_cpus(arguments.quantity(key, value), key)

    def request_schema(self) -> Json:
        return schema.number(minimum=0, maximum=100_000, multipleOf=0.001)

    def response_schema(self) -> Json:
        return schema.number()
