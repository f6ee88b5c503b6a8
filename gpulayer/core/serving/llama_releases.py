"""The archives that llama.cpp's makers publish, and the references under which nodes store them. Pure.

A reference such as env://llama.cpp-vulkan-x64==12359 has the form of a package. Its manifest lists the archives, which
nodes copy like weights. Jobs keep references, so a pin stays.
"""

import re
from typing import NamedTuple

from gpulayer.model.trees.weights import File, Manifest

PINNED_TAG = "b12359"
MIRROR_VARIABLE = "LLAMA_CPP_MIRROR"
_REFERENCE = re.compile(r"env://llama\.cpp-((?:vulkan-|cuda-[0-9.]+-)?(?:x64|arm64))==([0-9]{1,9})")


class Release(NamedTuple):
    tag: str
    variant: str
    """As in the names of the archives, such as `x64` or `cuda-12.8-x64`."""

    @property
    def name(self) -> str:
        """The name of its env:// reference."""
        return f"llama.cpp-{self.variant}=={self.tag.removeprefix('b')}"

    @property
    def backend(self) -> str:
        """As in the names of llama-server's devices."""
        return {"cuda": "CUDA", "vulkan": "Vulkan"}.get(self.variant.partition("-")[0], "CPU")

    @property
    def archives(self) -> tuple[str, ...]:
        programs = f"llama-{self.tag}-bin-ubuntu-{self.variant}.tar.gz"
        return (programs, f"cudart-{programs}") if self.backend == "CUDA" else (programs,)


# The size and the SHA-256 of each archive.
PINS: dict[Release, list[tuple[int, str]]] = {
    Release("b12359", "x64"): [(23311084, "0bc1f091e8916102b6d8f2cf944233a620e90a0f856c72d0ce41150c65c2e72e")],
    Release("b12359", "arm64"): [(18949862, "dc7aa17a67884619b7223870aca9fd6addbc01717713b04a714add1c31137359")],
    Release("b12359", "vulkan-x64"): [(36153377, "19b60f00395a3f4954e46a5037695bc1d843404fc9d3124f82a612ecd8fbe9f0")],
    Release("b12359", "cuda-12.8-x64"): [
        (199223370, "50c937bec5bbd9f74c99138034f7403283ee21f1943f2429d7b1e4c079eafc11"),
        (594371571, "75a12d227f44a391608992329241765343bd143ee9445b90dc62e154ee726e5d"),
    ],
    Release("b12359", "cuda-13.5-arm64"): [
        (173529798, "e12fd3ca9a599349cac5ec767825e17f8cab9dc2dab8d8e5b85d50ce21ef6d7d"),
        (559874231, "998f62318999710d398dad40821d1d037731f360791e41628d9dfcde207909d1"),
    ],
}


def release_in(reference: str) -> Release | None:
    found = _REFERENCE.fullmatch(reference)
    return Release(f"b{found[2]}", found[1]) if found else None


def pinned_manifest(release: Release) -> Manifest | None:
    if release not in PINS:
        return None
    files = tuple(File(name, *pin) for name, pin in zip(release.archives, PINS[release], strict=True))
    return Manifest(reference=f"env://{release.name}", files=files)
