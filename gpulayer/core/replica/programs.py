"""Recognise well-known model servers and launchers in a job's command. Pure.

One table serves three purposes: choosing GPU ids (gpu_ids.py), suggesting a health check, and warning about options
that override CUDA_VISIBLE_DEVICES (command_lint.py). Only the command line is read, so a program that is started from a
script file or in a container is not recognised.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gpulayer.core.replica.shell_line import SHELLS, WRAPPERS, base_name, is_assignment, read


class Program(NamedTuple):
    name: str
    command: str
    """Pattern for the executable's base name, or for the module after `python -m`."""
    needs_indices: bool = False
    """Some versions parse CUDA_VISIBLE_DEVICES as integers."""
    server: str = ""
    """Pattern for the start of the command line when it runs the HTTP server. Empty: it always does."""
    check: str = ""
    """The `submit` options for the server's health check. Empty: it is not a server."""
    gpu_options: str = ""
    """Pattern for the options that make the program ignore CUDA_VISIBLE_DEVICES."""


PROGRAMS = (
    Program(
        "vLLM", r"vllm(\.[\w.]+)?", needs_indices=True, server=r"\S+ serve\b|\S+\.api_server\b", check="--check /health"
    ),
    # In older versions /health does not reach the scheduler. /health_generate waits up to 20 s for a token.
    Program(
        "SGLang",
        r"sglang(\.[\w.]+)?",
        needs_indices=True,
        server=r"\S+ serve\b|\S+\.launch_server\b",
        check="--check /health_generate --check-timeout 30s",
    ),
    Program("llama-server", r"llama-server", check="--check /health"),
    Program("TGI", r"text-generation-launcher", check="--check /health"),
    Program("Ollama", r"ollama", server=r"ollama (serve|start)\b", check="--check /api/version"),
    Program("Triton", r"tritonserver", check="--check /v2/health/ready"),
    Program(
        "DeepSpeed",
        r"deepspeed(\.pt|\.launcher\.runner)?|ds",
        needs_indices=True,
        gpu_options=r"--num_gpus|--num_accelerators|--include|-i|--exclude|-e|--hostfile|-H",
    ),
    Program("Accelerate", r"accelerate(-launch|\.commands\.launch)?", gpu_options=r"--gpu[_-]ids"),
    Program("ms-swift", r"swift|swift\.cli\.main"),
)

_PYTHON = r"(python|pypy)[\d.]*t?"
# Programs that take a command after a subcommand, as in `uv run`.
_RUNNERS = frozenset(("uv", "poetry", "pipenv", "pdm", "hatch", "pixi", "pipx", "conda", "mamba", "micromamba"))
_PREFIXES = WRAPPERS | _RUNNERS | {"uvx", "setsid", "sudo"}
# Options whose value may be spelled like a program, as in `uv run --with vllm` or `conda run -n vllm`.
_NAMING_OPTION = r"--(with|from|spec|extra|group|package|project|directory|name|prefix|environment|cwd|chdir)|-[wnpeC]"
# Bounds the work for shells that start shells.
_DEPTH_MAX = 4


class Invocation(NamedTuple):
    program: Program
    words: tuple[str, ...]
    """The program's base name or module, then its arguments."""

    @property
    def check(self) -> str:
        """The `submit` options for a health check, or "" if this invocation does not serve HTTP."""
        is_server = re.match(self.program.server, " ".join(self.words[:2]))
        return self.program.check if is_server and {"--headless", "--grpc"}.isdisjoint(self.words) else ""

    @property
    def gpu_option(self) -> str:
        """The first launcher option that overrides CUDA_VISIBLE_DEVICES, or ""."""
        if not self.program.gpu_options:
            return ""
        arguments = self.words[1:]
        for before, word, after in zip(("", *arguments), arguments, (*arguments[1:], ""), strict=False):
            if word.endswith((".py", ".sh")) or not (word.startswith("-") or before.startswith("-") or not before):
                break  # the remaining arguments belong to the user's script
            option, _, value = word.partition("=")
            value = value or after
            # A variable may well be one of ours, as in `--include localhost:$CUDA_VISIBLE_DEVICES`.
            keeps_devices = value in ("all", "-1") or re.search("CUDA_VISIBLE_DEVICES|GPULAYER_GPU_", value)
            if re.fullmatch(self.program.gpu_options, option) and not keeps_devices:
                return option
        return ""


def recognise(argv: Sequence[str]) -> tuple[Invocation, ...]:
    """Return the known programs that a command starts, in order."""
    return tuple(_in_command(argv, _DEPTH_MAX))


def _in_command(argv: Sequence[str], depth: int) -> Iterator[Invocation]:
    for step in read(argv).steps:
        words = _without_prefixes((*step.before, *step.words) if _has_options(step.before) else step.words)
        if not words:
            continue
        name = base_name(words[0])
        if name in SHELLS:
            if depth and read(words).script:
                yield from _in_command(words, depth - 1)
        elif program := _program(name):
            yield Invocation(program, (name, *words[1:]))


def _has_options(words: Sequence[str]) -> bool:
    return any(word.startswith("-") for word in words)


def _without_prefixes(words: Sequence[str]) -> Sequence[str]:
    """Drop wrappers, environment runners and the Python interpreter, with their options, from the front."""
    previous = ""
    for at, word in enumerate(words):
        name = base_name(word)
        is_prefix = name in _PREFIXES or re.fullmatch(_PYTHON, name)
        is_syntax = word.startswith("-") or is_assignment(word) or word in ("run", "tool") or word[:1].isdigit()
        if previous == "-c" and re.fullmatch(_PYTHON, base_name(words[max(at - 2, 0)])):
            break  # inline Python source
        if not (is_prefix or is_syntax or re.fullmatch(_NAMING_OPTION, previous)):
            # An unknown word after an option is taken for that option's value, unless it is a module or a script.
            is_value = previous.startswith("-") and previous not in ("-m", "--") and "=" not in previous
            if name in SHELLS or _program(name) or not is_value or word.endswith(".py"):
                return words[at:]
        previous = word
    return ()


def _program(name: str) -> Program | None:
    # uvx accepts a version after the name, as in `vllm@0.9.2`.
    name = re.split(r"@|==", name)[0]
    if name.endswith((".py", ".sh")):
        return None
    return next((program for program in PROGRAMS if re.fullmatch(program.command, name)), None)
