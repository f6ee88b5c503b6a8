"""Recognize virtual environments, which hold absolute paths and therefore do not work on another host."""

import os
import re
import stat

_MARKERS = ("pyvenv.cfg", "conda-meta")
# What venv, virtualenv, uv and conda create at the top of an environment.
_OF_THE_TOOL = re.compile(
    r"bin|lib|lib64|include|share|etc|man|pyvenv\.cfg|\.gitignore|\.lock|CACHEDIR\.TAG|Scripts|Lib|Include"
    r"|conda-meta|condabin|compiler_compat|libexec|sbin|ssl|nvvm|targets|\w+-conda\w*-linux-gnu"
    r"|pip\.conf|pkgs|envs|shell|_conda|\.condarc|LICENSE\.txt|uninstall\.sh"
)


def is_environment(path: str) -> bool:
    return any(os.path.exists(f"{path}/{name}") for name in _MARKERS)


def is_made_by_tool(root: str, path: str) -> bool:
    """Return whether `path`, which is relative to `root`, is an environment's own, so that a copy may leave it out.

    After `python -m venv thesis`, that holds for `thesis`. Once somebody has written `thesis/train.py`, it holds only
    for `thesis/bin`, `thesis/lib` and so on. `root` itself never counts as an environment.
    """
    parent, _, name = path.rpartition("/")
    if parent and _OF_THE_TOOL.fullmatch(name) and is_environment(f"{root}/{parent}"):
        return True
    if not path or not is_environment(f"{root}/{path}") or os.path.islink(f"{root}/{path}"):
        return False
    # Nobody works in a hidden one. uv refuses the remains of a `.venv`, and `.notebook-env` has the notebook's token.
    if any(part.startswith(".") for part in path.split("/")):
        return True
    try:
        others = [name for name in os.listdir(f"{root}/{path}") if not _OF_THE_TOOL.fullmatch(name)]
        return all(_is_stamp(f"{root}/{path}/{name}") for name in others)
    except OSError:
        return False  # the caller finds out that it is unreadable


def _is_stamp(path: str) -> bool:
    """A copy of the empty file `venv/installed` would tell a script or make that the environment is there."""
    status = os.lstat(path)
    return stat.S_ISREG(status.st_mode) and not status.st_size
