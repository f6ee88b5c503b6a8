"""Judge whether a llama-server was built with the vector instructions that its CPU has. Pure."""

from collections.abc import Iterable

from gpulayer.model.reasons.engines import built_without
from gpulayer.model.reasons.reason import Reason

# By their names in /proc/cpuinfo and in llama.cpp. Wider ones, such as AVX-512, gain much less.
_INSTRUCTIONS = {"avx2": "AVX2", "asimddp": "DOTPROD"}
HINT = "use one of llama.cpp's own releases, which suit every CPU: serve with --engine llama.cpp:release"


def slow_build(output: Iterable[str], cpuinfo: str) -> Reason | None:
    """`output` has the first lines of a llama-server, which lists its instructions before it loads a model."""
    listed = next((line for line in output if "system_info:" in line and " CPU : " in line), None)
    if listed is None:
        return None
    flags = set(cpuinfo.split())
    for flag, name in _INSTRUCTIONS.items():
        if flag in flags and f" {name} = 1" not in listed:
            return built_without(name, hint=HINT)
    return None
