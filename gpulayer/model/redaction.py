"""A base class for structs whose secret fields must not reach logs."""

from typing import ClassVar

from msgspec import Struct


class WithSecrets(Struct, frozen=True):
    """Omits the fields that `secrets` names from its repr."""

    secrets: ClassVar[tuple[str, ...]] = ()

    def __repr__(self) -> str:
        shown = (f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__ if name not in self.secrets)
        return f"{type(self).__name__}({', '.join(shown)})"
