"""Choose the variables of the submitting shell that a Slurm script gets. Pure.

Slurm passes on all of them. gpulayer stores a job's variables in its log, so ALL means those that the job probably
reads, and never one that looks like a credential.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping

from gpulayer.cli.sbatch.options import Given
from gpulayer.model.job import is_controlled
from gpulayer.model.secret import looks_secret

_READ_BY_PROGRAMS = (
    r"(LD_LIBRARY_|PYTHON|MODULE)?PATH|VIRTUAL_ENV|CUDA_HOME|MODULESHOME"
    r"|(CONDA|HF|TRANSFORMERS|TORCH|PYTORCH|NCCL|OMP|MKL|WANDB|JAX|XLA)_\w+"
)
# These describe this shell, its host or its own job. The node sets its own.
_OF_THIS_SHELL = (
    r"HOME|USER|LOGNAME|SHELL|HOST(NAME)?|(OLD)?PWD|TMPDIR|SHLVL|_|DISPLAY|TERM|MASTER_(ADDR|PORT)|NODE_RANK|NNODES"
    r"|(SLURMD?|SSH|XDG|BASH|PET|GL_SBATCH)_\w+|(GLOO|NCCL)_SOCKET_IFNAME"
)


def exported(
    given: Given | None, script: str, environ: Mapping[str, str], secrets: Container[str]
) -> tuple[list[str], list[str]]:
    """Return the values for --env, and notes. `secrets` are the variables that --secret sets."""
    items = _items(given) if given else ["ALL"]
    named = [item for item in items if item.upper() not in ("ALL", "NONE", "NIL")]
    # As in Slurm, a name that is not set is skipped.
    chosen = [item for item in named if "=" in item or item in environ]
    if not any(item.upper() == "ALL" for item in items):
        return chosen, []
    used, taken = set(re.findall(r"\$\{?(\w+)", script)), {item.partition("=")[0] for item in named}
    wanted = [
        name
        for name in sorted(environ)
        if name in used or re.fullmatch(_READ_BY_PROGRAMS, name)
        if not (name in taken or name in secrets or is_controlled(name) or re.fullmatch(_OF_THIS_SHELL, name))
    ]
    withheld = [name for name in wanted if looks_secret(name) or re.search(r"://[^/\s]*@", environ[name])]
    passed = [name for name in wanted if name not in withheld]
    notes = [f"of this shell's variables, the job gets {', '.join(passed) or 'none'}; --export=ALL,NAME adds another"]
    if withheld:
        notes.append(
            f"{', '.join(withheld)} may hold credentials, and the job does not get them; "
            f"run gpulayer secret set {withheld[0]} and add --secret {withheld[0]}"
        )
    return passed + chosen, notes


def _items(given: Given) -> list[str]:
    """Split a list at the commas that are not quoted."""
    items = re.findall(r"""(?:"[^"]*"|'[^']*'|[^,])+""", given.value)
    if not all(re.match(r"[A-Za-z_]\w*(=|$)", item) for item in items):
        # The value may contain a credential, so it is not quoted.
        raise given._replace(value="…").invalid("is not a list of variables", "use ALL, NONE, NAME or NAME=VALUE")
    return [re.sub(r"""^(\w+=)(["'])(.*)\2$""", r"\1\3", item) for item in items]
