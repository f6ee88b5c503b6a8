"""Choose the variables of the submitting shell that a Slurm script gets. Pure.

Slurm passes on all of them. gpulayer stores a job's variables in its log, so by default the job gets those that it
probably reads, and never one that looks like a credential. An explicit ALL passes on the others too. So does the sbatch
on a PATH, because the tools that call it show no note.
"""

import re
from collections.abc import Container, Iterator, Mapping
from typing import NamedTuple

from gpulayer.model.jobs.secret import looks_secret
from gpulayer.model.jobs.variables import is_controlled
from gpulayer.optional.slurm.cli.options import Given

_SEARCH_PATHS = r"(LD_LIBRARY_|PYTHON|MODULE)?PATH|VIRTUAL_ENV|CUDA_HOME|MODULESHOME|CONDA_\w+"
_READ_BY_PROGRAMS = rf"{_SEARCH_PATHS}|(HF|TRANSFORMERS|TORCH|PYTORCH|NCCL|OMP|MKL|WANDB|JAX|XLA)_\w+"
# These describe this shell, its host or its own job. The node sets its own.
_OF_THIS_SHELL = (
    r"HOME|USER|LOGNAME|SHELL|HOST(NAME)?|(OLD)?PWD|TMPDIR|SHLVL|_|DISPLAY|TERM|MASTER_(ADDR|PORT)|NODE_RANK|NNODES"
    r"|(SLURMD?|SSH|XDG|BASH|PET|GL_SBATCH|GL_SLURM|DBUS)_\w+|(GLOO|NCCL)_SOCKET_IFNAME|CUDA_DEVICE_ORDER"
    r"|TMUX\w*|LS_COLORS|PS[1-4]|PROMPT_COMMAND|TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
)
# For a variable that nothing suggests the job needs, a weaker suspicion is enough.
_MAY_BE_SECRET = r"(?i)(^|_)((KEY|TOKEN|SECRETS?|PASS|PWD|PAT|COOKIE|SESSION|WEBHOOK|DSN)(_|$)|AUTH|CRED)"


class _Groups(NamedTuple):
    """The names of the shell's variables, by what becomes of them."""

    passed: list[str]
    withheld: list[str]
    """The job would get these if they did not look like credentials."""
    of_host: list[str]
    """These describe this host or shell."""


def exported(
    given: Given | None,
    script: str,
    environ: Mapping[str, str],
    secrets: Container[str],
    *,
    wants_all: bool,
    is_linux: bool = True,
) -> tuple[list[str], list[str]]:
    """Return the values for --env, and notes. `secrets` are the variables that --secret sets."""
    items = _items(given) if given else ["ALL"]
    named = [item for item in items if item.upper() not in ("ALL", "NONE", "NIL")]
    # As in Slurm, a name that is not set is skipped.
    explicit = [item for item in named if "=" in item or item in environ]
    exports_all = any(item.upper() == "ALL" for item in items)
    if not exports_all:
        return explicit, []
    wants_all = wants_all or given is not None

    # ALL stands for the variables that no option sets, except for those that describe this host or shell.
    explicit_names = {item.partition("=")[0] for item in named}
    others = {name: environ[name] for name in sorted(environ) if name not in explicit_names and name not in secrets}
    in_script = set(re.findall(r"\$\{?(\w+)", script))
    groups = _grouped(others, in_script, wants_all=wants_all, is_linux=is_linux)
    notes = list(_notes(groups, wants_all=wants_all, has_option=given is not None))
    return groups.passed + explicit, notes


def _grouped(variables: Mapping[str, str], in_script: Container[str], *, wants_all: bool, is_linux: bool) -> _Groups:
    """Decide what becomes of each variable. One that the job neither asks for nor seems to read is in no group."""
    groups = _Groups(passed=[], withheld=[], of_host=[])
    for name, value in variables.items():
        is_used = name in in_script
        is_laptop_path = not is_linux and _is_of_the_laptop(name, value, is_used=is_used)
        if is_laptop_path or not _is_exportable(name):
            groups.of_host.append(name)
            continue
        is_likely_read = is_used or re.fullmatch(_READ_BY_PROGRAMS, name) is not None
        if not (is_likely_read or wants_all):
            continue
        if _may_hold_credential(name, value, is_likely_read=is_likely_read):
            groups.withheld.append(name)
        else:
            groups.passed.append(name)
    return groups


def _notes(groups: _Groups, *, wants_all: bool, has_option: bool) -> Iterator[str]:
    """Explain where the job's variables differ from those in Slurm. `has_option` means that --export was given."""
    if not wants_all:
        listed = ", ".join(groups.passed) or "none"
        yield f"of this shell's variables, the job gets {listed}; --export=ALL adds the others"
    if has_option and groups.of_host:
        yield f"the job does not get the variables that describe this host or shell: {', '.join(groups.of_host)}"
    if groups.withheld:
        example = groups.withheld[0]
        yield (
            f"{', '.join(groups.withheld)} may hold credentials, and the job does not get them; "
            f"run gpulayer secret set {example} and add --secret {example}"
        )


def _is_exportable(name: str) -> bool:
    """Return whether the name is a plain identifier that neither gpulayer nor the node sets."""
    if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
        return False  # such as a function that bash has exported
    return not is_controlled(name) and not re.fullmatch(_OF_THIS_SHELL, name)


def _may_hold_credential(name: str, value: str, *, is_likely_read: bool) -> bool:
    has_url_with_login = re.search(r"://[^/\s]*@", value) is not None
    if looks_secret(name) or has_url_with_login:
        return True
    return not is_likely_read and re.search(_MAY_BE_SECRET, name) is not None


def _is_of_the_laptop(name: str, value: str, *, is_used: bool) -> bool:
    """Return whether a variable names a place on macOS or Windows. A path that the script reads may be a node's."""
    if re.fullmatch(_SEARCH_PATHS, name) or re.match(r"[A-Za-z]:[\\/]", value):
        return True
    return value.startswith("/") and not is_used


def _items(given: Given) -> list[str]:
    """Split a list at the commas that are not quoted."""
    items = re.findall(r"""(?:"[^"]*"|'[^']*'|[^,])+""", given.value)
    if not all(re.match(r"[A-Za-z_]\w*(=|$)", item) for item in items):
        # The value may contain a credential, so it is not quoted.
        raise given._replace(value="…").invalid("is not a list of variables", "use ALL, NONE, NAME or NAME=VALUE")
    return [re.sub(r"""^(\w+=)(["'])(.*)\2$""", r"\1\3", item) for item in items]
