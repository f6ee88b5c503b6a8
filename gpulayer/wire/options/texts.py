"""The kinds of options whose value is one string."""

from typing import Any, Literal

from gpulayer.model.ids import NAME_PATTERN, checked_name
from gpulayer.model.jobs.image import REFERENCE_CHARS_MAX, REFERENCE_PATTERN
from gpulayer.model.jobs.limits import STRING_BYTES_MAX
from gpulayer.model.jobs.options import Option
from gpulayer.model.versions import CAPABILITY_PATTERN, RANGE_PATTERN, parse_capability, parse_range
from gpulayer.wire.api import schema_parts as schema
from gpulayer.wire.api.fields import Fields, Json
from gpulayer.wire.options import arguments
from gpulayer.wire.options.kind import OptionKind

_SHELL_LINE = r"^[\s\u001c-\u001f\u0085]*[^\s\u0000\u001c-\u001f\u0085][^\u0000]*$"


class Text(OptionKind):
    def request_schema(self) -> Json:
        return schema.text(pattern=f"^{self.option.pattern}$") if self.option.pattern else schema.text()


class ShellLine(OptionKind):
    metavar = "CMD"

    def request_schema(self) -> Json:
        return schema.text(pattern=_SHELL_LINE, minLength=1, maxLength=STRING_BYTES_MAX)


class Name(OptionKind):
    none_is_default = True

    def from_json(self, fields: Fields, key: str) -> str:
        return checked_name(fields.text(key), key)

    def request_schema(self) -> Json:
        return schema.text(pattern=f"^{NAME_PATTERN.pattern}$")


class Image(OptionKind):
    metavar = "REF"

    def request_schema(self) -> Json:
        return schema.text(pattern=f"^{REFERENCE_PATTERN}$", maxLength=REFERENCE_CHARS_MAX)


class Directory(OptionKind):
    python_type = "str | os.PathLike[str]"
    metavar = "DIR"
    flag_help = " Use . for the current one."

    def request_schema(self) -> Json:
        return schema.text(pattern=r"^/[^\u0000]*$")


class Bundle(Directory):
    """A local directory for clients, and its digest in JSON."""

    def request_schema(self) -> Json:
        return schema.text(pattern="^[0-9a-f]{64}$")


class _OneOf(OptionKind):
    schema_has_default = True

    def from_json(self, fields: Fields, key: str) -> str:
        return fields.one_of(key, self.option.choices)

    def request_schema(self) -> Json:
        return schema.one_of(self.option.choices)

    def response_schema(self) -> Json:
        return self.request_schema()


class Choice(_OneOf):
    """One of the field's Literal values, or of the option's `choices`."""

    metavar = "CHOICE"

    def __init__(self, option: Option) -> None:
        super().__init__(option)
        quoted = ", ".join(f'"{each}"' for each in option.choices)
        self.python_type = f"Literal[{quoted}]"
        self.flag_type = Literal[option.choices]

    def from_python(self, key: str, value: Any) -> str:
        return self.option.choice(arguments.text(key, value))


class Signal(_OneOf):
    python_type = "str | Signals"
    metavar = "SIGNAL"

    def from_python(self, key: str, value: Any) -> str:
        """Normalize `signal.SIGTERM`, "SIGTERM" and "term" to TERM."""
        name = getattr(value, "name", value)
        if not isinstance(name, str):
            raise arguments.wrong(key, value, "a string", 'use "TERM" or signal.SIGTERM')
        return name.upper().removeprefix("SIG")


class Version(OptionKind):
    """A range of versions. The model stores "any" as an empty string."""

    none_is_default = True
    metavar = "VERSION"
    toml_types = (str, int, float)
    toml_text = "a version"
    pattern = RANGE_PATTERN

    def parse(self, text: str, key: str) -> str:
        return parse_range(text, key)

    def from_json(self, fields: Fields, key: str) -> str:
        return self.parse(fields.text(key), key)

    def to_json(self, value: str) -> str | None:
        return value or None

    def from_python(self, key: str, value: Any) -> str:
        return self.parse(arguments.text(key, value), key)

    def from_toml(self, value: Any) -> str:
        return str(value)

    def request_schema(self) -> Json:
        return schema.text(pattern=f"^{self.pattern}$")


class Capability(Version):
    pattern = CAPABILITY_PATTERN

    def parse(self, text: str, key: str) -> str:
        return parse_capability(text, key)
