"""Write the job that serves a model, and explain its numbers. Pure."""

import glob
import re
import shlex
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from gpulayer.core.placement.fitting.fit import count_fitting, left_of
from gpulayer.core.serving import environments
from gpulayer.core.serving.builds import is_built_in
from gpulayer.core.serving.choice import Chosen
from gpulayer.core.serving.command import Part, concurrency_of, filled, script_of
from gpulayer.core.serving.driver_limits import USE_OTHER_ASSEMBLER, uses_other_assembler
from gpulayer.core.serving.embedding_limit import notes_on_limit
from gpulayer.core.serving.engine_features import notes_on_features
from gpulayer.core.serving.engines import BUILT_IN, INSTALLED
from gpulayer.core.serving.explanation import arithmetic_of, notes_on_size
from gpulayer.core.serving.offers import Asked
from gpulayer.core.serving.remedies import title_of
from gpulayer.core.serving.sizing import Size
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.software import format_software
from gpulayer.model.trees.weights import key_of, parse_reference
from gpulayer.model.units import MILLI, format_gpus

REPLICAS_MAX = 4
TRUST_OPTION = "--trust-remote-code"
# The engine has every file, and must neither ask the hub for others nor send usage statistics.
_QUIET = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1"}
# vLLM 0.32.0 chooses DeepGEMM for block FP8 on Hopper even without an nvcc, and DeepGEMM then dies.
_WITHOUT_DEEP_GEMM = '[ -n "$CUDA_HOME$DG_JIT_NVCC_COMPILER" ] || export VLLM_USE_DEEP_GEMM="${VLLM_USE_DEEP_GEMM-0}"; '


def name_for(model: str) -> str:
    """Return a job's name, such as qwen3-8b."""
    return re.sub("[^a-z0-9]+", "-", model.rpartition("/")[2].lower())[:63].strip("-") or "model"


def job_for(
    parts: Sequence[Part],
    names: Sequence[str],
    chosen: Chosen,
    arguments: Sequence[str],
    nodes: Sequence[Node],
    code: Sequence[str] = (),
) -> dict[str, Any]:
    """Return a specification in JSON.

    `parts` are the model and its adapters, `names` the model's own names, and `code` the references to the other
    repositories from which it loads code. Raises Refused.
    """
    engine = chosen.engine
    build = chosen.build
    size = chosen.size
    # The job finds entry N of its weights in $GPULAYER_WEIGHTS_N: the parts, then the engine, then the code.
    weights = [each.reference for each in parts]
    script = ""
    if build.environment:
        script += f'export PATH="$GPULAYER_WEIGHTS_{len(weights)}"/bin:"$PATH"; '
        if engine is BUILT_IN["vllm"]:
            if build.origin != environments.VLLM:  # which checks for an nvcc itself
                script += _WITHOUT_DEEP_GEMM
            # vLLM would compile kernels with any nvcc that it finds, however old. This directory has none.
            script += f'export CUDA_HOME="${{CUDA_HOME:-$GPULAYER_WEIGHTS_{len(weights)}}}"; '
        if any(uses_other_assembler(chosen, each.capabilities) for each in nodes if each.name == chosen.node):
            script += USE_OTHER_ASSEMBLER
        weights += [build.environment]
    elif is_built_in(engine) and "{environment}" in engine.command + engine.tasks.get(parts[0].facts.task, ""):
        text = f"on a CPU, {names[0]} needs gpulayer's own server, which --image and --setup leave out"
        hint = "remove --image and --setup, or describe a server of your own with --engine FILE.toml"
        raise Refused(text, hint=hint, code="no_engine")
    if engine is BUILT_IN["llama.cpp"] and size.gpus_milli:
        # This is its default, but only a given value makes it warn if it finds no GPU.
        script += 'export LLAMA_ARG_N_GPU_LAYERS="${LLAMA_ARG_N_GPU_LAYERS--1}"; '
    if TRUST_OPTION in arguments:
        script += _cache_of_code(code, first_index=len(weights))
        weights += code
    script += script_of(parts, names, engine, size, arguments, build.version)
    adapters = [filled(engine.lora_model, {"model": names[0], "adapter": each.name}) for each in parts[1:]]
    needs = _requirements_of(chosen)
    job: dict[str, Any] = {
        "kind": "service",
        "name": name_for(names[0]),
        # The user's arguments are the shell's positional parameters, so the shell never interprets them.
        "command": ["sh", "-c", script, engine.name, *arguments],
        "weights": weights,
        # An adapter that applies to every request repeats the model's name.
        "model": list(dict.fromkeys([*names, *adapters])),
        "check": {"path": engine.check, "timeout_seconds": engine.check_timeout_seconds},
        **({"spread": "any"} if size.nodes == 1 else {"nodes": size.nodes}),
        "min_replicas": 0,
        "max_replicas": _max_replicas(size, needs, nodes),
        "keep_warm": True,
        "cache": name_for(names[0]),
        "target_concurrency": concurrency_of(engine, size),
        "env": {**_QUIET, **engine.env},
    }
    required = {
        "accelerator": needs.accelerator,
        "gpus": needs.gpus_milli / MILLI,
        "gpu_memory_mib": needs.gpu_memory_mib,
        "gpu_model": list(needs.gpu_models),
        "compute_capability": needs.compute_capability,
        "cuda": needs.cuda,
        "memory_mib": needs.memory_mib,
        "software": needs.software,
        "labels": dict(needs.labels),
        "image": needs.image,
    }
    return job | {key: value for key, value in required.items() if value}


def _max_replicas(size: Size, needs: Requirements, nodes: Sequence[Node]) -> int:
    """Return how many replicas the nodes could hold, between 1 and REPLICAS_MAX."""
    if not size.gpus_milli:
        return 1
    # The ranks of a replica on several nodes take a node each.
    per_node_max = REPLICAS_MAX if size.nodes == 1 else 1
    ranks = sum(count_fitting(needs, node, left_of(node), per_node_max) for node in nodes)
    return min(REPLICAS_MAX, max(1, ranks // size.nodes))


def _requirements_of(chosen: Chosen) -> Requirements:
    """Return what every replica needs, so that one that starts later avoids a node on which it could not run."""
    build = chosen.build
    size = chosen.size
    of_host = Requirements(
        software=format_software(chosen.needs.software) or None,
        labels=((chosen.engine.name, INSTALLED),) if build.source == "installed" else (),
        image=build.origin if build.source == "image" else None,
    )
    if not size.gpus_milli:
        return replace(of_host, memory_mib=min(size.memory_mib, size.hardware.memory_mib))
    return replace(
        of_host,
        accelerator=size.hardware.kind,
        gpus_milli=size.gpus_milli,
        gpu_memory_mib=_gpu_memory_mib(size),
        # An engine cannot divide a model among unequal GPUs.
        gpu_models=(glob.escape(size.hardware.model),) if size.nodes > 1 else (),
        compute_capability=chosen.needs.capability_range,
        cuda=chosen.needs.cuda and f">={chosen.needs.cuda}",
        memory_mib=size.host_memory_mib,
    )


def _cache_of_code(code: Sequence[str], *, first_index: int) -> str:
    """Return shell text that lays repositories out as a hub's cache, where transformers finds them while offline."""
    # transformers copies a model's code to HF_MODULES_CACHE, and an account may have no home to hold that.
    lines = ['export HF_MODULES_CACHE="$GPULAYER_SANDBOX/work/.modules"']
    lines += ['export HF_HUB_CACHE="$GPULAYER_SANDBOX/work/.hub"'] if code else []
    for index, reference in enumerate(map(parse_reference, code), start=first_index):
        folder = '"$HF_HUB_CACHE"/' + shlex.quote("models--" + reference.name.replace("/", "--"))
        lines += [
            f"mkdir -p {folder}/refs {folder}/snapshots",
            f"printf {shlex.quote(reference.revision)} >{folder}/refs/main",
            f'ln -sfn "$GPULAYER_WEIGHTS_{index}" {folder}/snapshots/{shlex.quote(reference.revision)}',
        ]
    return "".join(f"{each}; " for each in lines)


def _gpu_memory_mib(size: Size) -> int:
    """Return the request that excludes too small a GPU, and never the one that the plan is for."""
    # Placement accepts a GPU with 99 % of what a job asks for, so ask for that much more.
    there = size.hardware.memory_mib * min(size.gpus_milli, MILLI) // MILLI
    return min(size.memory_mib * 100 // 99 + 1, there * 100 // 99)


def explanation_of(asked: Asked, chosen: Chosen) -> list[str]:
    """Describe the choice in the first line, and then its arithmetic."""
    engine = chosen.engine
    size = chosen.size
    where = f"{format_gpus(size.gpus_milli)} x {size.hardware.model}" if size.gpus_milli else "the CPU"
    if size.nodes > 1:
        where += f" of each of {size.nodes} nodes"
    context = f", with a context of {size.context}" if size.context else ""
    summary = f"{asked.name}: {asked.facts.task} with {title_of(engine, chosen.build)} on {where}{context}"
    return [summary, *arithmetic_of(asked.facts, engine, size)]


def notes_on(asked: Asked, chosen: Chosen, arguments: Sequence[str], nodes: Sequence[Node] = ()) -> list[str]:
    notes = [chosen.unused_gpus] if chosen.unused_gpus else []
    notes += notes_on_size(asked.facts, chosen.engine, chosen.size, asked.wishes)
    notes += chosen.support.notes
    is_installed = any(key_of(f"env://{chosen.build.origin}") in each.capabilities.weights for each in nodes)
    if chosen.build.source == "wheels" and not is_installed:
        notes += [f"a node installs {chosen.engine.name} at its first use, which takes minutes and several GiB of disk"]
    if chosen.build.source == "conda" and not is_installed:
        notes += ["a node installs llama.cpp from conda-forge at its first use: about 700 MiB, and 1.6 GiB of disk"]
    if asked.facts.has_code and TRUST_OPTION not in arguments:
        notes += [f"the model's own code is not run; if the engine needs it, and you trust it, add -- {TRUST_OPTION}"]
    if asked.facts.end_tokens:
        own, other = asked.facts.end_tokens
        notes += [
            f"the tokenizer and the chat template end an answer with {own}, but generation_config.json has {other}, so "
            f"answers may run to their limit; add the id of {own} to its eos_token_id"
        ]
    notes += notes_on_limit(asked.facts, chosen.engine, arguments)
    if asked.facts.task == "chat" and is_built_in(chosen.engine):
        notes += notes_on_features(chosen.engine.name, [chosen.build.environment])
    return notes
