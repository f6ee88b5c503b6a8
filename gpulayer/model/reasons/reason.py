"""The value that the log stores and the nodes send."""

from msgspec import Struct


class Reason(Struct, frozen=True, kw_only=True):
    """An explanation of a state: a stable code, a description, and a hint."""

    code: str
    text: str = ""
    hint: str = ""
