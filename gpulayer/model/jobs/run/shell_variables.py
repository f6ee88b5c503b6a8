"""Choose which of a shell's variables a job from `gpulayer run` gets. Pure."""

from collections.abc import Mapping

from gpulayer.model.jobs.variables import RESERVED_WITH_PORT, is_controlled

# A batch gets no port from gpulayer, and a script that calls gpulayer must find the cluster that its shell finds.
_KEPT = frozenset((*RESERVED_WITH_PORT, "GPULAYER_URL", "GPULAYER_TOKEN", "GPULAYER_CA_FILE", "GPULAYER_DATA_DIR"))
# The job outlives the login. A program that had opened its display would die with it.
_OF_THE_LOGIN = frozenset(
    (
        *("HOSTNAME", "DISPLAY", "WAYLAND_DISPLAY", "WINDOWID", "GPG_TTY", "TMUX", "TMUX_PANE", "STY"),
        *("SSH_CLIENT", "SSH_CONNECTION", "SSH_TTY", "XDG_SESSION_ID", "XDG_SEAT", "XDG_VTNR"),
        *("INVOCATION_ID", "JOURNAL_STREAM", "_"),
    )
)
# An enclosing job has set these for its own GPUs and ranks.
_OF_A_JOB = ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "NNODES", "PET_", "SLURM_", "SLURMD_")
# These name files, sockets and interfaces that only the shell's own host has.
_OF_THE_HOST = frozenset(
    (
        *("TMPDIR", "TMP", "TEMP", "XDG_RUNTIME_DIR", "DBUS_SESSION_BUS_ADDRESS", "XAUTHORITY", "KRB5CCNAME"),
        *("SSH_AUTH_SOCK", "SSH_AGENT_PID", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "NCCL_IB_HCA"),
        *("CUDA_MPS_PIPE_DIRECTORY", "CUDA_MPS_LOG_DIRECTORY"),
    )
)


def passed_on(environ: Mapping[str, str], hostname: str) -> dict[str, str]:
    """Return the variables that leave the shell."""
    is_inside_job = "GPULAYER_JOB_ID" in environ or "SLURM_JOB_ID" in environ
    passed = {}
    for name, value in environ.items():
        is_reserved = is_controlled(name) and name not in _KEPT
        is_of_outer_job = is_inside_job and name.startswith(_OF_A_JOB)
        names_this_host = name == "HOST" and value == hostname  # conda's compilers keep their target there
        if not (is_reserved or is_of_outer_job or names_this_host or name in _OF_THE_LOGIN):
            passed[name] = value
    return passed


def for_another_host(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in _OF_THE_HOST}
