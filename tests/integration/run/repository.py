"""A Git repository in which jobs are queued behind one that waits."""

import json
import re
import subprocess
import sys
from pathlib import Path

from tests.integration.running import UNTIL_GO

GIT = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "protocol.file.allow=always")
PYTHON = sys.executable


def git(directory, *arguments):
    return subprocess.run([*GIT, *arguments], cwd=directory, check=True, capture_output=True, text=True).stdout.strip()


def write(directory, files):
    for path, text in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)


def commit(directory, files):
    """Write files and commit everything, in a new repository if there is none. Return the commit."""
    write(directory, files)
    if not (directory / ".git").exists():
        git(directory, "init", "-q", "-b", "main")
    git(directory, "add", "-A")
    git(directory, "commit", "-qm", "Change", "--allow-empty")
    return git(directory, "rev-parse", "HEAD")


def blocker(project):
    """Queue a job that ends at `project.go()`, and return the options that make another one wait for it."""
    return "--after", project.queue("--gpus", "0", "--no-snapshot", "--current-code", "sh", "-c", UNTIL_GO)


def ended(project, job):
    """Wait for a job's success, and return its status and what `job wait` has said."""
    code, output, errors = project.cli("job", "wait", "--json", job)
    assert code == 0, (errors, project.cli("job", "logs", job))
    return json.loads(output), errors


def declare_as_advised(refusal):
    """Put the declaration that a refusal proposes into the file that it names, which has none yet."""
    lists, path = re.search(r"add (.*) to \[tool.gpulayer] in (.*?);", refusal).groups()
    Path(path).write_text("[tool.gpulayer]\n" + lists.replace("] and ", "]\n") + "\n")


def ended_anyway(project, job):
    """Like `ended`, but release the job if gpulayer holds it."""
    if project.daemon.wait_job(job, lambda status: status["held_for"] or status["ended_at_utc"])["held_for"]:
        project.cli("job", "release", job)
    return ended(project, job)
