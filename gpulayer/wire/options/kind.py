"""The base class of the kinds of job options."""

from typing import Any

from gpulayer.model.jobs.options import Option
from gpulayer.wire.api import schema_parts as schema
from gpulayer.wire.api.fields import Fields, Json
from gpulayer.wire.options import arguments


class OptionKind:
    """Convert one option's values between its surfaces. Whatever a subclass does not override treats them as text.

        job file --from_toml--> flag --from_flag--> Python --from_python--> model
        job file <--to_toml---- JSON <--to_json, from_json----------------> model

    `key` is the option's name in an error. No method is called with None. client/validation.py replaces `from_python`
    for the values that depend on the client's machine.
    """

    python_type = "str"
    """This and the next are source text, for the generated signatures and result types."""
    json_type = "str"
    none_is_default = False
    """Python's default is None, whatever the model's is."""

    flag_type: Any = str
    metavar = "NAME"
    flag_help = ""
    """Appended to the option's help."""

    toml_types: tuple[type, ...] = (str,)
    """Nothing is guessed: `replicas = "2"` is refused."""
    toml_text = "a string"
    has_toml_alias = False
    """A job file may also use the Python name: a plural such as `labels`, or `port` for the opposite of `no_port`."""

    schema_help = ""
    schema_has_default = False

    def __init__(self, option: Option) -> None:
        self.option = option

    def from_json(self, fields: Fields, key: str) -> Any:
        return fields.text(key)

    def to_json(self, value: Any) -> Any:
        return value

    def from_python(self, key: str, value: Any) -> Any:
        return arguments.text(key, value)

    def from_flag(self, value: Any) -> Any:
        return value

    def from_toml(self, value: Any) -> Any:
        return value

    def to_toml(self, value: Any) -> Any:
        return value

    def default_in_help(self, value: Any) -> str:
        return str(value)

    def request_schema(self) -> Json:
        return schema.text()

    def response_schema(self) -> Json:
        """Return a schema without upper bounds, which a later version may raise."""
        return schema.text()
