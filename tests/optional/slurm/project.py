"""Submit Slurm scripts to a cluster of two nodes."""

import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

from tests.integration.local_cluster import Hosts

CONFIG = '[resources]\ncpus = 8\n\n[[accelerators]]\nkind = "cuda"\nmodel = "A100"\nmemory = "40GiB"\ncount = 2\n'
# One command, in which a shell would only split the words.
_PLAIN_COMMAND = re.compile(r"gpulayer [\w ./:=,+@%-]*")


class Project:
    """A directory from which scripts are submitted."""

    def __init__(self, hosts: Hosts, directory: Path) -> None:
        self.daemon, self.directory = hosts[1], directory
        self.env = self.daemon.env | {"GPULAYER_DATA_DIR": str(self.daemon.data_dir)}

    def shell(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        if _PLAIN_COMMAND.fullmatch(line):  # without bash, it can be forked (tests/forking)
            command = [*self.daemon.command, *line.split()[1:]]
        else:
            command = ["bash", "-c", f'gpulayer() {{ {shlex.join(self.daemon.command)} "$@"; }}\n{line}']
        env = self.env | {"PWD": str(self.directory)}
        return subprocess.run(command, cwd=self.directory, env=env, input=stdin, capture_output=True, text=True)

    def with_commands(self) -> Project:
        """Put Slurm's commands on the PATH, as a user does."""
        self.env |= {"XDG_DATA_HOME": str(self.directory / ".data"), "USER": "someone"}
        self.env["PATH"] = f"{self.shell('gpulayer sbatch --commands').stdout.strip()}:{self.env['PATH']}"
        return self

    def submit(self, script: str, options: str = "", arguments: str = "") -> Any:
        (self.directory / "job.sh").write_bytes(script.encode())
        done = self.shell(f"gpulayer sbatch --parsable {options} job.sh {arguments}")
        assert done.returncode == 0, done.stderr
        return self.daemon.client().job(done.stdout.strip())

    def run(self, script: str, options: str = "", arguments: str = "") -> list[str]:
        return output(self.submit(script, options, arguments))


def lines(job: Any, replica: int | None = None) -> list[str]:
    return [line.text for line in job.logs(replica=replica) if line.kind == "output"]


def output(job: Any) -> list[str]:
    assert job.wait(240)["state"] == "succeeded", "\n".join(lines(job))
    return lines(job)
