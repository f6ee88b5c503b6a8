"""Size a model for one engine on one kind of hardware."""

import shlex
import subprocess
from typing import NamedTuple

from gpulayer.core.serving.command import Part, concurrency_of, script_of
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.explanation import arithmetic_of, notes_on_size
from gpulayer.core.serving.memory import GIB
from gpulayer.core.serving.sizing import Hardware, Size, cost_of, forced_size, sizes_on
from gpulayer.core.serving.wishes import wishes_of
from gpulayer.model.serving.model_facts import ModelFacts

CPU = Hardware("cpu", "host memory", 16 * 1024, 1)


class Sized(NamedTuple):
    size: Size
    script: str
    concurrency: int
    notes: list[str]
    arithmetic: list[str]

    def value(self, option):
        """Return what the plan passes for an option, or None."""
        words = shlex.split(self.script)
        return words[words.index(option) + 1] if option in words else None

    def variable(self, name):
        """Return what the plan sets a variable to, or None."""
        exports = self.script.partition("PATH=")[0]
        return subprocess.check_output(["sh", "-c", f'{exports} printf %s "${name}"'], env={}, text=True) or None

    def words(self, directory):
        """Return the arguments of the engine's program, for weights in this directory."""
        values = {"$GPULAYER_WEIGHTS": str(directory), "$GPULAYER_HOST": "127.0.0.1", "$GPULAYER_PORT": "8000"}
        _exec, _program, *words, _users_arguments = shlex.split(self.script)
        return [values.get(each, each) for each in words if not each.startswith("${GPULAYER_GPU_MEMORY_PERCENT:+")]


def gpus(count, gib, host_gib=128):
    return Hardware("cuda", f"G{gib}", gib * 1024, count, host_gib * 1024)


def model(shape, gib, **more):
    defaults = {"format": "safetensors", "task": "chat"}
    return ModelFacts(**defaults | more, shape=shape, weight_bytes=int(gib * GIB), patterns=())


def sized(facts, hardware, *arguments, gpus_milli=None, engine=None, version=""):
    """Return None if the model is refused."""
    engine = engine or BUILT_IN["llama.cpp" if facts.format == "gguf" else "vllm"]
    wishes = wishes_of(arguments, gpus_milli, engine)
    size = min(sizes_on(hardware, facts, engine, wishes), key=cost_of, default=None)
    if (size := size or forced_size(hardware, facts, engine, wishes)) is None:
        return None
    script = script_of([Part("m", "hf://org/m", facts)], ["m"], engine, size, arguments, version)
    notes = notes_on_size(facts, engine, size, wishes)
    return Sized(size, script, concurrency_of(engine, size), notes, arithmetic_of(facts, engine, size))
