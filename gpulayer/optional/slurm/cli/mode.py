"""Decide whether a script for several nodes runs on the first node, as in Slurm, or on every node. Pure.

1. Without a step that can reach another node, it runs on every node. Otherwise those would be idle.
2. If it does something that works only when one script directs all nodes, it runs on the first node.
3. If it does something that works only when each node runs it, it runs on every node.
4. Otherwise it runs on the first node.

A script with signs of both 2 and 3 was written for Slurm, where the sign of 3 is harmless: the rank is 0, and the home
directory is shared. A script for every node has no reason to show a sign of 2.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gpulayer.optional.slurm.cli.calls import ITSELF, MENTIONING, Call, Step, in_workdir, step_of
from gpulayer.optional.slurm.cli.launchers import deepspeed_transport, joins_other_nodes, option
from gpulayer.optional.slurm.cli.shell_values import RANDOM, RANK, UNKNOWN
from gpulayer.runners.slurm_job.errors import Unsupported
from gpulayer.runners.slurm_job.remote_shell import login_of

FIRST_NODE = "first-node"
EVERY_NODE = "every-node"
WARNING = "warning: "
_LINES_NAMED_MAX = 12
_INFORMING = frozenset(
    {"hostname", "nvidia-smi", "rocm-smi", "amd-smi", "echo", "date", "env", "printenv", "uname", "true", "lscpu"}
    | {"free", "df", "pwd", "whoami", "ibstat", "nproc", "ls", "which", ""}
)
_WITHOUT_EFFECT = MENTIONING | _INFORMING | {"sleep", "wait", "exit", "return", "local", "declare", "set", "tee"}
_NOT_WORK = _WITHOUT_EFFECT | {"srun", "scontrol", "export", "cd", "source", ".", "head", "tail", "sort", "sed", "cat"}
_WRITING = frozenset(("cp", "rsync", "tar", "unzip", "mkdir", "mv", "ln", "wget", "curl", "git", "virtualenv", "aws"))
_ON_ONE_NODE = re.compile(r"/(tmp|var/tmp|dev/shm|local\w*|lscratch|scratch[/_-]local|raid|nvme|mnt/local\w*)(/|$)")
_INSTALLING = re.compile(
    r"(\S*/)?((python[0-9.]* -m |uv )?pip[0-9.]* install|(conda|mamba|micromamba) (env )?(install|create|update)"
    r"|uv (sync|venv)|poetry install|python[0-9.]* setup.py (install|develop)|(hf|huggingface-cli) download) "
)
# The runner gives each node its own NODE_RANK, and the others only name a file that nodes can do without or share.
_INDIFFERENT_TO_RANK = re.compile(r"^NODE_RANK$|LOG|ERROR|CACHE|DEBUG")
_SHARED_PORT = re.compile(r"(?i)(master|main|head|rdzv|dist|coordinator)\w*port|port|rdzv\w*")


class Sign(NamedTuple):
    call: Call
    text: str

    def __str__(self) -> str:
        return f"{self.call.where} {self.text}"


class Mode(NamedTuple):
    name: str
    notes: list[str]


def choose(calls: Sequence[Call], nodes: int, chosen: str | None, *, is_shared: bool) -> Mode:
    """Return the mode of a job on several nodes. `chosen` is the value of --run-on; `is_shared` is --chdir."""
    own = _own_calls(calls)
    reaching = _reaching_places(own)
    for_first = next(_signs_for_first_node(own), None)
    for_every = next(_signs_for_every_node(own, max(reaching, default=0), is_shared), None)
    if chosen:
        name = chosen
        reason = "--run-on says so"
    else:
        first_reaching = own[reaching[0]] if reaching else None
        name, reason = _inferred(first_reaching, for_first, for_every)

    if name == FIRST_NODE:
        other_mode = EVERY_NODE
        summary = f"the script runs on the first of the {nodes} nodes, as in Slurm, because {reason}"
        notes = [f"{for_every}, but only the first node runs that line"] if for_every else []
    else:
        other_mode = FIRST_NODE
        summary = f"unlike in Slurm, the script runs on each of the {nodes} nodes, because {reason}"
        notes = list(_notes_for_every_node(own))
        if reaching:
            notes += _notes_on_repeated_work(own, reaching[0], is_chosen=bool(chosen))
    if not chosen:
        summary += f"; --run-on {other_mode} changes that"
    return Mode(name, [summary, *notes])


def _own_calls(calls: Sequence[Call]) -> list[Call]:
    """Return the commands that bear on the mode: those that the script runs itself, outside srun's tasks."""
    own = [call for call in calls if call.setting.is_used and not call.setting.is_in_step]
    if any(_lists_nodes(call) for call in own):
        return own
    # The script never asks for the names of its nodes, so its ssh leads to some other host.
    return [call for call in own if call.program != "ssh"]


def _reaching_places(calls: Sequence[Call]) -> list[int]:
    """Return the places of the commands that start something on other nodes."""
    reaching = [place for place, call in enumerate(calls) if _reaches_other_nodes(call)]
    if reaching or any(call.program not in _NOT_WORK for call in calls):
        return reaching
    # Steps that only print are then all that the script is for.
    steps = map(_step, calls)
    return [place for place, step in enumerate(steps) if step and _may_leave_first_node(step)]


def _inferred(first_reaching: Call | None, for_first: Sign | None, for_every: Sign | None) -> tuple[str, str]:
    """Return the mode and its reason, by the four rules at the top of this module."""
    if first_reaching is None:
        return EVERY_NODE, "it has no srun that starts work on other nodes"
    if for_first:
        return FIRST_NODE, str(for_first)
    if for_every:
        return EVERY_NODE, str(for_every)
    return FIRST_NODE, f"{first_reaching.where} starts tasks on other nodes"


def _notes_on_repeated_work(calls: Sequence[Call], first_step: int, *, is_chosen: bool) -> Iterator[str]:
    if later := _work_after(calls, first_step):
        yield f"{later.where} runs on each node, maybe before the other nodes' tasks have ended or failed"
    if is_chosen:
        return
    if repeated := _repeated_lines(calls):
        yield f"{WARNING}every node repeats {repeated}, which Slurm runs once; so does --run-on {FIRST_NODE}"


def _repeated_lines(calls: Sequence[Call]) -> str:
    """Name the lines outside srun that have an effect, or compute a value."""
    places: dict[str, None] = {}
    for call in calls:
        computes = call.setting.is_captured or any(RANDOM in value for value in call.assigned.values())
        writes = any(not each.startswith("/dev/") for each in call.outputs)
        if call.program != "srun" and (computes or writes or call.program not in _NOT_WORK):
            places[call.where] = None
    more = f" and {len(places) - _LINES_NAMED_MAX} more" if len(places) > _LINES_NAMED_MAX else ""
    return ", ".join(list(places)[:_LINES_NAMED_MAX]) + more


def _step(call: Call) -> Step | None:
    if call.program != "srun":
        return None
    try:
        return step_of(call.words)
    except Unsupported:
        return None


def _is_on_one_node(step: Step) -> bool:
    return "1" in (step.options.get("nodes"), step.options.get("ntasks"))


def _is_placed(step: Step) -> bool:
    return bool({"nodelist", "nodefile", "relative", "exclude"} & step.options.keys())


def _may_leave_first_node(step: Step) -> bool:
    return not _is_on_one_node(step) or _is_placed(step)


def _only_informs(step: Step) -> bool:
    return step.command[0].rpartition("/")[2] in _INFORMING and not (step.command[0] == "env" and step.command[1:])


def _lists_nodes(call: Call) -> bool:
    return call.program in ("scontrol", "srun") and any(word.startswith("hostname") for word in call.words)


def _uses_remote_shell(call: Call) -> bool:
    """Return whether a command starts work with ssh or pdsh, on hosts that may be the job's."""
    if call.program == "ssh" and (login := login_of(call.words[1:])):
        only_informs = bool(login.command) and login.command[0].partition(" ")[0] in _INFORMING - {"env", "echo"}
        return UNKNOWN in login.host and not only_informs
    if call.program == "pdsh":
        return any(UNKNOWN in word or "^" in word for word in call.words[1:])
    return deepspeed_transport(call) == "ssh"


def _reaches_other_nodes(call: Call) -> bool:
    step = _step(call)
    if step is None:
        return deepspeed_transport(call) == "srun" or _uses_remote_shell(call)
    if _only_informs(step):
        # Every node can print for itself, and can look up the address of one node.
        return call.setting.is_captured and not _is_on_one_node(step)
    # Slurm spreads steps that run at the same time over the nodes.
    return _may_leave_first_node(step) or call.setting.is_background


def _signs_for_first_node(calls: Sequence[Call]) -> Iterator[Sign]:
    for call in calls:
        step = _step(call)
        if any(RANDOM in value and _SHARED_PORT.fullmatch(name) for name, value in call.assigned.items()):
            yield Sign(call, "picks a port that all nodes must share")
        elif not _reaches_other_nodes(call):
            continue
        elif step is None:
            yield Sign(call, f"starts work on the other nodes with {call.program}")
        elif _is_placed(step) or _is_on_one_node(step):
            yield Sign(call, "starts a step on some of the nodes")
        elif _only_informs(step):
            yield Sign(call, "collects the output of all nodes")
        elif ITSELF in step.command:
            yield Sign(call, "starts the script itself on the other nodes")


def _signs_for_every_node(calls: Sequence[Call], last_step: int, is_shared: bool) -> Iterator[Sign]:
    for place, call in enumerate(calls):
        if _passes_on_rank(call):
            yield Sign(call, "uses the node's rank outside srun's tasks")
        elif call.setting.is_for_other_nodes and call.program not in _WITHOUT_EFFECT:
            yield Sign(call, "is meant for nodes other than the first")
        elif joins_other_nodes(call) and call.program != "srun":
            yield Sign(call, "starts a launcher for several nodes without srun")
        elif place < last_step and _prepares_its_node(call, is_shared) and not _is_incidental(calls, place, last_step):
            yield Sign(call, "prepares files outside the working directory, which the tasks on every node may need")
        elif place < last_step and _serves_its_node(call, calls[place + 1 : last_step + 1]):
            yield Sign(call, "provides something on its own node that a later step uses")


def _serves_its_node(call: Call, later: Sequence[Call]) -> bool:
    """Return whether a step names a program's local directory, or reaches a background program at localhost."""
    if call.program in _NOT_WORK or call.program == "mkdir":
        return False
    of_steps = " ".join(word for each in later if each.program == "srun" for word in each.words)
    if call.setting.is_background and re.search(r"\b(localhost|127\.0\.0\.1)\b", of_steps):
        return True
    paths = (word.rpartition("=")[2] for word in call.words[1:])
    return any(_ON_ONE_NODE.match(each) and each in of_steps for each in paths)


def _work_after(calls: Sequence[Call], step: int) -> Call | None:
    """Return the first command that may rely on a step having ended on all nodes."""
    for call in calls[step + 1 :]:
        writes = any(not each.startswith("/dev/") for each in call.outputs)
        if writes or call.program not in _WITHOUT_EFFECT | {"rm", "export", "cd"}:
            return call
    return None


def _is_incidental(calls: Sequence[Call], place: int, last_step: int) -> bool:
    """Return whether a line only makes a directory or log that no task names, in a script that waits for steps."""

    def is_slight(call: Call) -> bool:
        return call.program == "mkdir" or call.program in _WITHOUT_EFFECT

    call = calls[place]
    if not is_slight(call) or not _work_after(calls, last_step):
        return False
    paths = [each for each in (*call.words[1:], *call.outputs) if "/" in each]
    users = (each for each in calls[place + 1 : last_step + 1] if not is_slight(each))
    return not any(path in word for user in users for word in user.words for path in paths)


def _passes_on_rank(call: Call) -> bool:
    if call.program in _WITHOUT_EFFECT:  # a rank that is only printed, or only assigned so far, changes nothing
        return False
    exported = [value for name, value in call.assigned.items() if not _INDIFFERENT_TO_RANK.search(name)]
    text = " ".join((*call.words, *exported, call.input))
    if re.search(r"--rdzv[_-]backend[= ]+c10d", text):  # with this rendezvous, torchrun assigns the ranks itself
        text = re.sub(rf"--(node|machine)[_-]rank[= ]+{RANK}", "", text)
    return RANK in text


def _prepares_its_node(call: Call, is_shared: bool) -> bool:
    if _INSTALLING.match(" ".join((*call.words, ""))):
        return True
    if call.program == "srun":
        return False
    is_writing = call.program in _WRITING or option(call, "-m") == "venv"
    arguments = [word.rpartition("=")[2] for word in call.words[1:] if is_writing and not re.fullmatch(r"-[^=]*", word)]
    if call.program in ("cp", "rsync", "mv", "ln") and option(call, "-t") is None:
        arguments = arguments[-1:]
    elif call.program in ("tar", "unzip"):
        arguments = [option(call, "-C", "--directory", "-d") or "."]
    if any(_ON_ONE_NODE.match(call.path(each)) for each in (*arguments, *call.outputs)):
        return True
    # A script that works in a directory of the host counts on a shared file system. Without one, no path is shared.
    if is_shared or not in_workdir(call.path(".")):
        return False
    return any(re.match(r"~|/\w", each) for each in arguments)


def _notes_for_every_node(calls: Sequence[Call]) -> Iterator[str]:
    if remote := next(filter(_uses_remote_shell, calls), None):
        yield f"{remote.where} uses the host's ssh in this mode, so what it starts runs outside the job"
    if varying := [call for call in calls if _reaches_other_nodes(call) and RANDOM in "".join(call.words)]:
        yield f"{varying[0].where} passes a value that each node computes for itself, so the tasks may disagree on it"
