"""Say what a bundle lacks or holds that would change a job's result without an error."""

import json
import os
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from gpulayer.model.trees.bundle import BundleEntry

NAMED_MAX = 8
_TOOLS_OWN = re.compile(r"((^|/)(__pycache__|\.\w+_cache|\.idea|\.vscode|\.ipynb_checkpoints)|\.egg-info|\.pyc)(/|$)")


def ignored_note(paths: Sequence[str]) -> str:
    if not (missed := [each for each in paths if not _TOOLS_OWN.search(each)]):
        return ""
    hint = "; --env-file .env or --secret passes variables" if ".env" in missed else ""
    return f"not shipped, because Git ignores them: {_listed(missed)}{hint}"


def warnings_of(directory: str, entries: Sequence[BundleEntry], spec: Mapping[str, Any]) -> Iterator[str]:
    """`spec` has those keys of the job's JSON that the request has."""
    files = [each.path for each in entries if each.size]
    if secret := [each for each in files if posixpath.basename(each) in (".env", ".env.local")]:
        yield f"{_listed(secret)} is shipped, and the nodes store it in clear; list it in .gpulayerignore"
    if links := [f"{each.path} -> {each.target}" for each in entries if each.target.startswith("/")]:
        yield f"only the link is shipped, so the job's node must have its target: {_listed(links)}"
    if spec.get("checkpoint"):
        name = posixpath.normpath(spec["checkpoint"])
        if any(each.startswith(f"{name}/") and not each.endswith("/.gitignore") for each in files):
            yield (
                f"the bundle has a checkpoint in {name}, and the job resumes from it; "
                f"to start afresh, list {name} in .gpulayerignore"
            )
    if not spec.get("image"):
        yield from editable_warnings(directory, spec.get("command") or (), spec.get("env") or {})


def editable_warnings(directory: str, argv: Sequence[str], env: Mapping[str, str | None]) -> Iterator[str]:
    """Warn if the job's Python imports a package from the original directory, and not from its bundle."""
    program = argv[0] if argv else ""
    if posixpath.basename(program) == "uv" or env.get("PYTHONPATH"):
        return
    searched = (os.path.dirname(program), *(env.get("PATH") or "").split(":"))
    programs = next((each for each in searched if each.startswith("/") and os.path.exists(f"{each}/python3")), None)
    if programs is None:
        return
    environment = Path(programs).parent
    for record in environment.glob("lib/python*/site-packages/*.dist-info/direct_url.json"):
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            origin = json.loads(record.read_bytes())
            source = Path(unquote(urlsplit(origin["url"]).path)).resolve()
            if origin["dir_info"]["editable"] and source.is_relative_to(Path(directory).resolve()):
                top = source / "src" if (source / "src").is_dir() else source
                yield (
                    f"{environment} has an editable install of {source}, so the job may run your later edits; "
                    f"to run the bundle's code, add --env PYTHONPATH={top.relative_to(Path(directory).resolve())}"
                )


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
