"""A temporary Git repository in which a patch is made, so that nothing is written into the user's own. Blocks.

It has the project's settings, so a file is converted as `git add` would convert it, for example its line endings. Only
Git's plumbing runs, which settings such as diff.noprefix and color.ui do not affect. Every method raises OSError.
"""

import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from gpulayer.files.snapshots.git_directory import common_directory
from gpulayer.files.snapshots.git_program import GitFailed, ignored_among, joined, run_git, split
from gpulayer.model.jobs.run.code import Code

LINK_MODE = "120000"
SUBMODULE_MODE = "160000"
_SHA256_LENGTH = 64


class CommitMissing(GitFailed):
    """Git has deleted a job's commit, for example in a garbage collection after a rebase."""

    def __init__(self, commit: str) -> None:
        super().__init__(f"the repository no longer has the commit {commit:.12}")
        self.commit = commit


class Entry(NamedTuple):
    mode: str
    id: str
    source: str | None = None
    """The path of the file with its content, or a link's target. None if the content is in a commit."""


class ScratchRepository:
    def __init__(self, directory: str, code: Code) -> None:
        """`directory` is empty, and the caller removes it. `code` selects the project whose settings apply."""
        self._directory = directory
        self._git_directory = f"{directory}/repository"
        self.algorithm = "sha256" if len(code.commit or "") == _SHA256_LENGTH else "sha1"
        arguments = ("init", "--quiet", "--bare", "--template=", self._git_directory)
        run_git(directory, *arguments, variables={"GIT_DEFAULT_HASH": self.algorithm})
        if code.commit is not None:
            self._take_settings(code.project)

    def entries_of(self, code: Code) -> dict[str, Entry]:
        """Return the files of a job's commit."""
        if code.commit is None:
            return {}
        if run_git(code.project, "cat-file", "--batch-check", stdin=code.commit.encode()).endswith(b" missing\n"):
            raise CommitMissing(code.commit)
        entries = {}
        for line in split(run_git(code.project, "ls-tree", "-r", "-z", "--full-tree", code.commit)):
            description, path = line.split("\t", 1)
            mode, _, id = description.split()
            entries[path] = Entry(mode, id)
        return entries

    def new_work_tree(self) -> str:
        return tempfile.mkdtemp(dir=self._directory)

    def place(self, work_tree: str, path: str, entry: Entry) -> None:
        assert entry.source is not None
        target = f"{work_tree}/{path}"
        os.makedirs(os.path.dirname(target), exist_ok=True)
        if entry.mode == LINK_MODE:
            os.symlink(entry.source, target)
        else:
            shutil.copyfile(entry.source, target)
            os.chmod(target, int(entry.mode[-3:], 8))

    def ignored(self, work_tree: str, paths: Iterable[str]) -> set[str]:
        return ignored_among(work_tree, paths, self._variables(work_tree))

    def in_lfs(self, work_tree: str, paths: Iterable[str]) -> set[str]:
        """Return the files that Git LFS would store."""
        fields = split(self._git(work_tree, "check-attr", "-z", "--stdin", "filter", stdin=joined(paths)))
        return {path for path, value in zip(fields[::3], fields[2::3], strict=True) if value == "lfs"}

    def tree_of(self, project: str, work_tree: str, entries: Mapping[str, Entry], before: Mapping[str, Entry]) -> str:
        """Store a tree of `entries`, and return its id. `before` has the entries of their commit in `project`."""
        work_tree = work_tree or self.new_work_tree()
        # Git converts a file with regard to its committed version, and may keep that version's mode.
        committed = {path: before[path] for path in entries if path in before}
        if committed:
            ids = "".join(f"{entry.id}\n" for entry in committed.values()).encode()
            pack = run_git(project, "pack-objects", "--stdout", "--quiet", stdin=ids)
            self._git(work_tree, "unpack-objects", "-q", stdin=pack)
            listing = joined(f"{entry.mode} {entry.id}\t{path}" for path, entry in committed.items())
            self._git(work_tree, "update-index", "-z", "--index-info", stdin=listing)
        frozen = [path for path, entry in entries.items() if entry.source is not None]
        # Links come last, so that nothing is written through one.
        for path in sorted(frozen, key=lambda path: (entries[path].mode == LINK_MODE, -len(path))):
            self.place(work_tree, path, entries[path])
        self._git(work_tree, "update-index", "--add", "-z", "--stdin", stdin=joined(frozen))
        return self._git(work_tree, "write-tree").decode().strip()

    def difference(self, old_tree: str, new_tree: str, *options: str) -> bytes:
        return self._git(self.new_work_tree(), "diff-tree", "-r", "--no-renames", *options, old_tree, new_tree)

    def _take_settings(self, project: str) -> None:
        # Git refuses another account's repository here, whose settings could name any program as a filter.
        run_git(project, "rev-parse", "--git-dir")
        repository = common_directory(project)
        config = f"{self._git_directory}/config"
        run_git(self._directory, "config", "--file", config, "include.path", f"{repository}/config")
        os.makedirs(f"{self._git_directory}/info", exist_ok=True)
        for name in ("exclude", "attributes"):
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{repository}/info/{name}", f"{self._git_directory}/info/{name}")
        # That filter looks for its key in the Git directory.
        os.symlink(f"{repository}/git-crypt", f"{self._git_directory}/git-crypt")

    def _git(self, work_tree: str, *arguments: str, stdin: bytes = b"") -> bytes:
        return run_git(work_tree, *arguments, stdin=stdin, variables=self._variables(work_tree))

    def _variables(self, work_tree: str) -> dict[str, str]:
        return {"GIT_DIR": self._git_directory, "GIT_WORK_TREE": work_tree, "GIT_INDEX_FILE": f"{work_tree}.index"}
