"""The builds of each engine: where one comes from, and what it needs from a host. Pure.

Each need is taken from the source that docs/reference/engines.md names. needs.py compares them with what a node
reports.
"""

import re
from collections.abc import Mapping
from typing import Literal, NamedTuple, TypeAlias, cast

from gpulayer.core.serving import environments, llama_conda
from gpulayer.core.serving.engines import BUILT_IN, INSTALLED, Engine
from gpulayer.core.serving.llama_releases import PINNED_TAG, Release
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.software import (
    ARM64,
    COMPILER,
    CONTAINER_GPUS,
    CUDA_COMPAT,
    GLIBC,
    OPENMP,
    OPENSSL,
    PYTHON_HEADERS,
    UV,
    VULKAN,
    VULKAN_AMD,
    VULKAN_NVIDIA,
    X64,
    Software,
)
from gpulayer.model.versions import accepts

Source: TypeAlias = Literal["given", "installed", "image", "wheels", "release", "conda"]
"""`given`: the job's own options provide the engine."""
SELECTABLE: tuple[Source, ...] = ("installed", "image", "wheels", "release", "conda")
_VERSION = re.compile(r"[0-9]{1,4}(\.[0-9]{1,4}){1,3}(rc[0-9]{1,3}|\.post[0-9]{1,3})?")
_BUILD_NUMBER = re.compile(r"b?[1-9][0-9]{3,8}")


class Build(NamedTuple):
    """One way to get an engine for one kind of device."""

    source: Source
    kind: str
    """`cuda`, `rocm` or `cpu`."""
    version: str = ""
    """The engine's. Empty if it is unknown."""
    origin: str = ""
    """The image, or the name of the env:// reference."""
    cuda: str = ""
    """The lowest CUDA version that the driver must serve."""
    capability: str = ""
    """The lowest compute capability."""
    software: tuple[Software, ...] = ()
    needs_report: bool = False
    """It cannot be assumed to run on a node that has not reported its software."""
    backend: str = ""
    """Of a release: `CUDA`, `Vulkan` or `CPU`."""
    architecture: str = ""
    """Empty if the node takes the files for its own."""
    capability_below: str = ""
    """The first compute capability that is too new, if there is one."""
    model_architectures: frozenset[str] | None = None
    """All that it knows. None if that is not recorded here."""
    can_spill: bool = True
    """It can divide a model between its GPUs and host memory by itself."""

    @property
    def environment(self) -> str:
        """The reference that the job has among its weights, or an empty string."""
        return f"env://{self.origin}" if self.source in ("wheels", "release", "conda") else ""


class NamedEngine(NamedTuple):
    """What a user has chosen with --engine."""

    engine: Engine | None = None
    source: Source | None = None
    version: str = ""


def _cuda_image(image: str, version: str, *, cuda: str, exempt_from: str, capability: str) -> tuple[Build, Build]:
    """NVIDIA's base images refuse a driver below their own CUDA version, except on data-centre and workstation cards.

    `exempt_from` is the lowest version for those cards.
    """
    anywhere = Build("image", "cuda", version, image, cuda, capability, (Software(CONTAINER_GPUS),))
    software = (*anywhere.software, Software(CUDA_COMPAT))
    return anywhere._replace(cuda=exempt_from, software=software, needs_report=True), anywhere


# Triton compiles a C extension when it is first used.
_TRITON = (Software(COMPILER), Software(PYTHON_HEADERS))
_VLLM_WHEELS = (Software(UV), Software(GLIBC, "2.31"), *_TRITON)
_SGLANG_WHEELS = (Software(UV), Software(GLIBC, "2.34"), *_TRITON)
_LLAMA_CPP = "ghcr.io/ggml-org/llama.cpp:server"


def _with_transformers(version: str) -> tuple[Build, ...]:
    software = (Software(UV), Software(GLIBC, "2.28"))
    on_cpu = Build("wheels", "cpu", version, environments.TRANSFORMERS, software=software)
    return on_cpu, on_cpu._replace(kind="cuda", cuda="13.0", capability="7.5")


def _llama_releases(tag: str) -> tuple[Build, ...]:
    def build(kind: str, variant: str, glibc: str, *libraries: str) -> Build:
        release = Release(tag, variant)
        architecture = variant.rpartition("-")[2]
        software = (Software(GLIBC, glibc), *map(Software, (architecture, OPENMP, OPENSSL, *libraries)))
        return Build(
            "release", kind, tag, release.name, software=software, backend=release.backend, architecture=architecture
        )

    cuda_on_arm = build("cuda", "cuda-13.5-arm64", "2.38")
    return (
        build("cuda", "cuda-12.8-x64", "2.38")._replace(cuda="12.8", capability="5.0"),
        cuda_on_arm._replace(cuda="13.5", capability="7.5"),
        # It has machine code for these cards, so their driver need not compile its PTX.
        cuda_on_arm._replace(cuda="13.0", capability="12.0"),
        build("cuda", "vulkan-x64", "2.35", VULKAN, VULKAN_NVIDIA),
        build("rocm", "vulkan-x64", "2.35", VULKAN, VULKAN_AMD),
        build("cpu", X64, "2.35"),
        build("cpu", ARM64, "2.38"),
    )


def _llama_from_conda(served_cuda: str, tag: str) -> list[Build]:
    """They follow the makers' releases, which are newer and far smaller. `tag` is empty unless the user names one."""
    software = (Software(UV), Software(GLIBC, "2.17"), Software(X64))
    base = Build("conda", "cuda", software=software, backend="CUDA", architecture=X64)
    old = llama_conda.FOR_ALL_CARDS
    # A driver runs the machine code of every CUDA version that has its own major version.
    for_all_cards = base._replace(
        version=f"b{old.number}",
        origin=old.name,
        cuda="12.0",
        capability="5.0",
        model_architectures=None if tag else llama_conda.ARCHITECTURES_FOR_ALL_CARDS,
        can_spill=False,
    )
    if tag == for_all_cards.version:
        return [for_all_cards]
    number = tag.removeprefix("b")
    wanted = llama_conda.newest_for(served_cuda)._replace(number=number)
    as_ptx = base._replace(version=tag, origin=wanted.name, cuda=wanted.cuda, capability="8.0")
    lowest_cuda = wanted.cuda.partition(".")[0] + ".0"
    # A build that the user names may be older than the compression, so it is tried.
    if lowest_cuda == "12.0" and not tag:
        lowest_cuda = llama_conda.COMPRESSED_KERNELS_CUDA
    as_machine_code = as_ptx._replace(cuda=lowest_cuda)
    on_any_mirror = [
        as_ptx,
        as_machine_code._replace(capability="8.6", capability_below="9.0"),
        as_machine_code._replace(capability="12.0", capability_below="13.0"),
    ]
    newest = llama_conda.NEWEST_FOR_ALL_CARDS
    on_any_card = base._replace(origin=newest.name, cuda=llama_conda.COMPRESSED_KERNELS_CUDA, capability="5.0")
    if not tag:
        return [*on_any_mirror, on_any_card, for_all_cards]
    if int(number) > llama_conda.LAST_FOR_SOME_CARDS:
        named = llama_conda.CondaBuild(newest.cuda, number)
        return [*on_any_mirror, on_any_card._replace(version=tag, origin=named.name)]
    return on_any_mirror


# The newest version first, and then the source that starts soonest.
_PUBLISHED: Mapping[str, tuple[Build, ...]] = {
    "vllm": (
        *_cuda_image("docker.io/vllm/vllm-openai:v0.36.0", "0.36.0", cuda="13.2", exempt_from="13.0", capability="7.5"),
        Build("wheels", "cuda", "0.36.0", environments.VLLM, "13.0", "7.5", _VLLM_WHEELS),
        # The last release with a CUDA 12 build. Its image does not start, because its torchcodec needs CUDA 13.
        Build("wheels", "cuda", "0.32.0", environments.VLLM_CUDA_12, "12.0", "7.5", _VLLM_WHEELS, needs_report=True),
        Build("image", "rocm", "0.36.0", "docker.io/vllm/vllm-openai-rocm:v0.36.0"),
    ),
    "sglang": (
        Build("image", "cuda", "1.0.1", "docker.io/lmsysorg/sglang:v1.0.1", "13.0", "8.0", (Software(CONTAINER_GPUS),)),
        Build("wheels", "cuda", "1.0.1", environments.SGLANG, "13.0", "8.0", _SGLANG_WHEELS),
    ),
    "llama.cpp": (
        *_cuda_image(f"{_LLAMA_CPP}-cuda-b12407", "b12407", cuda="12.8", exempt_from="12.2", capability="5.0"),
        Build("image", "rocm", "b12316", f"{_LLAMA_CPP}-rocm-b12316"),
        Build("image", "cpu", "b12407", f"{_LLAMA_CPP}-b12407"),
        *_llama_releases(PINNED_TAG),
    ),
    "transformers": _with_transformers("5.27.1"),
    "sentence-transformers": _with_transformers("6.3.0"),
}


def is_built_in(engine: Engine) -> bool:
    return BUILT_IN.get(engine.name) is engine


def builds_of(
    engine: Engine, kind: str, has: Capabilities, *, is_given: bool = False, version: str = ""
) -> list[Build]:
    """Return the builds for a kind of device on a node, in the order of preference, whether or not they run there."""
    published = _PUBLISHED.get(engine.name, ()) if is_built_in(engine) else _declared(engine)
    if is_given or not (engine.program or published):
        return [Build("given", kind)]
    installed = [_installed(engine, kind, has)] if dict(has.labels).get(engine.name) == INSTALLED else []
    if version:
        installed = [build for build in installed if build.version == version]
        published = _of_version(engine.name, version)
    if engine is BUILT_IN["llama.cpp"]:
        published = [*published, *_llama_from_conda(dict(has.drivers).get("cuda", ""), version)]
    architectures = ("", *dict(has.software or ()))
    return [*installed, *(build for build in published if build.kind == kind and build.architecture in architectures)]


def _of_version(engine: str, version: str) -> list[Build]:
    published = _PUBLISHED[engine]
    known = [build for build in published if build.version == version]
    if engine == "llama.cpp":  # only some of its builds have images
        return list(dict.fromkeys([*known, *_llama_releases(version)]))
    newest = [build for build in published if build.version == published[0].version]
    return known or [_with_version(engine, build, version) for build in newest]


def _with_version(engine: str, pinned: Build, version: str) -> Build:
    """Assume that another version is published like the pinned one. The probe shows whether it runs."""
    if pinned.source == "image":
        origin = pinned.origin.removesuffix(pinned.version) + version
    else:
        origin = environments.name_for(engine, version)
    is_older = accepts(f"<{pinned.version}", re.split(r"rc|\.post", version)[0])
    cuda = "12.0" if pinned.cuda and is_older else pinned.cuda
    return pinned._replace(version=version, origin=origin, cuda=cuda)


def _declared(engine: Engine) -> list[Build]:
    builds = [Build("image", kind, origin=image) for kind, image in engine.images.items()]
    if engine.packages:
        kinds = ("cuda", "cpu") if "cpu" in engine.accelerators else ("cuda",)
        builds += [Build("wheels", kind, origin=engine.packages, software=(Software(UV),)) for kind in kinds]
    return [_with_declared_needs(each, engine) if each.kind == "cuda" else each for each in builds]


def _with_declared_needs(build: Build, engine: Engine) -> Build:
    in_container = (Software(CONTAINER_GPUS),) if build.source == "image" else ()
    return build._replace(
        cuda=engine.cuda.removeprefix(">="),
        capability=engine.compute_capability.removeprefix(">="),
        software=(*build.software, *in_container),
    )


def _installed(engine: Engine, kind: str, has: Capabilities) -> Build:
    """A node reports the version of an installed Python engine, and the CUDA version of the PyTorch beside it."""
    reported = dict(has.software or ())
    build = Build("installed", kind, reported.get(engine.name, ""))
    major = reported.get(f"{engine.name}-cuda", "").partition(".")[0]
    if kind != "cuda" or not major.isdecimal():
        return build
    # A driver runs every build of its major version. CUDA 13 has dropped the cards before Turing.
    capability = "7.5" if int(major) >= 13 else "7.0"
    return build._replace(cuda=f"{major}.0", capability=capability, software=(Software(COMPILER),))


def parse_engine(text: str) -> NamedEngine:
    """Parse NAME[==VERSION][:SOURCE]. Raises InvalidRequest."""
    requirement, colon, source = text.partition(":")
    name, equals, version = requirement.partition("==")
    if name not in BUILT_IN:
        hint = f"use one of {', '.join(BUILT_IN)}, or a .toml file that declares it"
        raise InvalidRequest(f"engine: {name!r:.80} is unknown", hint=hint, field="engine")
    engine = BUILT_IN[name]
    sources = {each.source for each in _PUBLISHED.get(name, ())} | ({"installed"} if engine.program else set())
    if name == "llama.cpp":
        sources.add("conda")
    if colon and source not in sources:
        hint = "use " + " or ".join(f"{name}:{each}" for each in SELECTABLE if each in sources)
        raise InvalidRequest(f"engine: {name} has no source {source!r:.80}", hint=hint, field="engine")
    if equals:
        version = _checked_version(name, version)
    return NamedEngine(engine, cast(Source, source) if colon else None, version)


def _checked_version(engine: str, text: str) -> str:
    if engine == "llama.cpp":
        if _BUILD_NUMBER.fullmatch(text):
            return "b" + text.removeprefix("b")
        hint = f"use the number of a build, as in llama.cpp=={PINNED_TAG}; a stable release has it in nightly-tag.txt"
    elif _VERSION.fullmatch(text):
        return text
    else:
        hint = f"use a plain version number, as in {engine}=={_PUBLISHED[engine][0].version}"
    raise InvalidRequest(f"engine: {text!r:.80} is unusable as a version of {engine}", hint=hint, field="engine")
