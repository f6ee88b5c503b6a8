"""Give a task the variables of the script that started it, as they would be on the task's own node. Pure.

Only what the script has changed travels. Each node thus keeps its own GPUs, interface and rank, and secrets stay put.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence

# What --export=NONE leaves: Slurm's variables, and those without which a task would use other GPUs or networks.
_ALWAYS_EXPORTED = re.compile(
    r"(SLURMD?|GPULAYER|GL_SLURM|PET)_\w+|(CUDA|ROCR|HIP)_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|(GLOO|NCCL)_SOCKET_IFNAME"
)
_DIRECTORIES = re.compile(
    r"GL_SLURM_HOME|SLURM_(SUBMIT_DIR|TMPDIR)|GPULAYER_(SANDBOX|SETUP_CACHE|WEIGHTS_\d+|VOLUME_\w+)"
)
_FACTS = re.compile(r"SLURM_(JOB_\w+|JOBID|NODELIST|CLUSTER_NAME|SUBMIT_\w+|CPUS_ON_NODE|PROCID)")


def removed_facts(initial: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables about the job that the script has removed, as Snakemake does. A step has them again."""
    return {name: value for name, value in initial.items() if name not in env and _FACTS.fullmatch(name)}


def exported(env: Mapping[str, str], export: str) -> dict[str, str]:
    """Apply the value of --export."""
    items = export.split(",")
    if any(item.upper() == "ALL" for item in items):
        kept = dict(env)
    else:
        kept = {name: value for name, value in env.items() if name in items or _ALWAYS_EXPORTED.fullmatch(name)}
    kept.update(item.partition("=")[::2] for item in items if "=" in item)
    return kept


def changes(initial: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str | None]:
    """Return what differs from the variables with which the script began. None means removed."""
    return {name: env.get(name) for name in {*initial, *env} if env.get(name) != initial.get(name)}


def with_changes(
    own: Mapping[str, str], changed: Mapping[str, str | None], move: Callable[[str], str]
) -> dict[str, str]:
    env = {name: value for name, value in own.items() if name not in changed}
    env.update((name, move(value)) for name, value in changed.items() if value is not None)
    return env


def device_variable(env: Mapping[str, str]) -> str:
    return "ROCR_VISIBLE_DEVICES" if env.get("ROCR_VISIBLE_DEVICES") else "CUDA_VISIBLE_DEVICES"


def devices(env: Mapping[str, str]) -> list[str]:
    return [each for each in env.get(device_variable(env), "").split(",") if each]


def places(env: Mapping[str, str]) -> dict[str, str]:
    """Return the texts that mean something only on one node: its directories and the UUIDs of its GPUs."""
    found = {name: value for name, value in env.items() if _DIRECTORIES.fullmatch(name) and len(value) > 1}
    found.update((f"GPU {place}", each) for place, each in enumerate(devices(env)) if not each.isdecimal())
    return found


def mover(theirs: Mapping[str, str], own: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that replaces another node's `places` in a text by this node's."""
    pairs = {text: own[name] for name, text in theirs.items() if name in own}
    if all(text == moved for text, moved in pairs.items()):
        return lambda text: text
    # A volume's path may be as short as /data, which is also a part of other paths.
    short = {text for name, text in theirs.items() if name.startswith("GPULAYER_VOLUME_")}
    patterns = (
        rf"(?<![\w.~}}/-]){re.escape(text)}(?![\w.-])" if text in short else re.escape(text)
        for text in sorted(pairs, key=len, reverse=True)
    )
    pattern = re.compile("|".join(patterns))
    return lambda text: pattern.sub(lambda found: pairs[found[0]], text)


def gpu_variables(own: Mapping[str, str], env: Mapping[str, str], positions: Sequence[int]) -> dict[str, str]:
    """Return the variables that show a task only some of the node's GPUs. `own` is the node's, and `env` the step's."""
    held = devices(own)
    chosen = devices(env)
    if list(positions) == list(range(len(held))):
        return {}
    # A script may have chosen among the job's GPUs itself.
    pool = chosen if all(each < len(chosen) for each in positions) else held
    made = {device_variable(own): ",".join(pool[each] for each in positions if each < len(pool))}
    made["PET_NPROC_PER_NODE"] = str(len(positions) or 1)
    if "ROCR_VISIBLE_DEVICES" in made:
        made["HIP_VISIBLE_DEVICES"] = ",".join(map(str, range(len(positions))))
    return made


def host_rendezvous(command: Sequence[str], env: dict[str, str]) -> list[str]:
    """Make a step's first task serve torchrun's c10d rendezvous, and return its command.

    torchrun does that by itself only if the host's name resolves to the endpoint. On Debian it resolves to 127.0.1.1.
    """
    env.setdefault("PET_RDZV_CONF", "is_host=1")
    # An option on the command line replaces that variable.
    words = list(command)
    if not any("is_host" in word for word in words):
        for place, word in enumerate(words):
            if place and re.fullmatch(r"--rdzv[-_]conf", command[place - 1]):
                words[place] = ",".join(filter(None, ["is_host=1", word]))
            else:
                words[place] = re.sub(r"(--rdzv[-_]conf(?:=|\s+)['\"]?)(?=\w+=)", r"\1is_host=1,", word)
    return words
