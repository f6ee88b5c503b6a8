"""Refuse a snapshot that cannot work without a declaration, and propose one. Pure.

For example, a project has 80 GiB in data/, earlier weights in out/, and Optuna's ignored study.db. The refusal proposes
`links = ["data", "study.db"]` and `outputs = ["/out"]`. For weights under another name than a usual output's, the user
must choose: a job can overwrite a link, and a job that searches an output for its input finds nothing, and may succeed.
"""

import glob
import json
import os
from collections import Counter

from gpulayer.files.jobs.project import DATABASE_SUFFIXES, OUTPUTS, is_among_outputs, is_output
from gpulayer.files.snapshots.plan import COPIED_BYTES_MAX, ENTRIES_MAX, is_weights
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.units import format_bytes

_PROPOSED_MAX = 20


class Copies:
    """Count the copies of a snapshot by *group*: the directory or the pattern that a user would declare."""

    def __init__(self) -> None:
        self.sizes = Counter[str]()
        self.counts = Counter[str]()
        self._outputs: set[str] = set()
        self._with_weights: set[str] = set()
        self._databases: dict[str, str] = {}
        """The group of each."""

    def add(self, group: str, path: str, size_bytes: int, *, is_tracked: bool, is_ignored: bool) -> None:
        self.sizes[group] += size_bytes
        self.counts[group] += 1
        # A tracked file is copied even from an output.
        if not is_tracked and is_output(group, OUTPUTS):
            self._outputs.add(group)
        elif is_weights(path):
            self._with_weights.add(group)
        # Editors and other tools keep their indexes in hidden directories.
        if is_ignored and path.endswith(DATABASE_SUFFIXES) and "/." not in f"/{path}" and "Thumbs.db" not in path:
            self._databases[path] = group

    def check(self, root: str, settings_path: str, with_results: list[str]) -> None:
        """Raises InvalidRequest. The paths of a declaration count from the directory of its file."""
        problems = []
        # No default is safe: checkpoints/ has one project's input, and the state from which another would resume.
        earlier = sorted(path for path in with_results if is_among_outputs(path, OUTPUTS))
        names = tuple(name for name in OUTPUTS if any(is_among_outputs(path, (name,)) for path in earlier))
        if earlier:
            problems.append(f"earlier outputs, from which a program may resume: {changed_text(earlier)}")
        if large := _excess(self.sizes, COPIED_BYTES_MAX):
            largest = changed_text([f"{group} ({format_bytes(self.sizes[group])})" for group in large])
            problems.append(f"over {format_bytes(COPIED_BYTES_MAX)}, mostly in {largest}")
        if crowded := _excess(self.counts, ENTRIES_MAX):
            problems.append(f"over {ENTRIES_MAX} files, mostly in {changed_text(crowded)}")
        groups = {*large, *crowded}
        if databases := [path for path, group in self._databases.items() if group not in groups]:
            problems.append(f"databases that its jobs may have to share: {changed_text(databases)}")
        if not problems:
            return

        def spelled(path: str) -> str:
            return os.path.relpath(f"{root}/{path}", os.path.dirname(settings_path))

        groups = {group for group in groups if not is_among_outputs(f"{group}/", names)}
        unclear = (groups & self._with_weights) - self._outputs
        links = [spelled(path) for path in sorted([*(groups - self._outputs - unclear), *databases[:_PROPOSED_MAX]])]
        outputs = [*names, *(f"/{spelled(path)}" for path in sorted(groups & self._outputs))]
        lists = (("links", links), ("outputs", outputs))
        declaration = " and ".join(f"{key} = {json.dumps(paths, ensure_ascii=False)}" for key, paths in lists if paths)
        steps = [f"add {declaration} to [tool.gpulayer] in {settings_path}"] if declaration else []
        steps += [_choice(spelled(path), settings_path) for path in sorted(unclear)]
        hint = (
            f"{'; '.join(steps)}; jobs share `links`, also for writing, "
            "and start without `outputs`; gpulayer run also takes them as --link and --outputs"
        )
        if earlier:
            hint += "; if the job needs those earlier files, give it --copy-output DIR instead, or declare outputs = []"
        message = f"a snapshot of {root} would copy {'; and '.join(problems)}"
        raise InvalidRequest(escaped(message), hint=escaped(hint), field="private")


def _choice(path: str, settings_path: str) -> str:
    link, output = (json.dumps([each], ensure_ascii=False) for each in (path, f"/{path}"))
    choice = f"links = {link} if jobs only read there, or outputs = {output} if they save there"
    return f"choose for [tool.gpulayer] in {settings_path}: {choice} (if both, link only the part that they read)"


def pattern_for(path: str) -> str:
    """Return the group of a single file, which has the files of its kind beside it, as in data/*.bin."""
    suffix = os.path.splitext(path)[1]
    return os.path.join(glob.escape(os.path.dirname(path)), f"*{suffix}") if suffix else path


def _excess(amounts: Counter[str], limit: int) -> list[str]:
    """Return the largest groups, without which the others fit."""
    left = amounts.total()
    groups = []
    for group, amount in amounts.most_common():
        if left <= limit:
            break
        groups.append(group)
        left -= amount
    if len(groups) > _PROPOSED_MAX:  # such as the 1,000 classes of a data set, beside a tracked README
        groups = list(dict.fromkeys(group.partition("/")[0] for group in groups))
    return groups[:_PROPOSED_MAX]
