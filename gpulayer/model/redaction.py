"""Records with a field that no log may show."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct


class WithSecrets(Struct, frozen=True):
    """The text of one leaves out the fields that `secrets` names."""

    secrets: ClassVar[tuple[str, ...]] = ()

    def __repr__(self) -> str:
        shown = (f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__ if name not in self.secrets)
        return f"{type(self).__name__}({', '.join(shown)})"
