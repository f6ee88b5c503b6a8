"""Run Debian's Slurm (slurm-wlm) with one node on each of several hosts, from a temporary directory. Needs root.

Its scheduling delays are turned off. It has no accounting and no cgroups, which would only slow it down. It schedules
about once a second, unless an epilog's end triggers a pass.
"""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from tests.hosts.network import Host
from tests.integration.daemon import wait_for

POLL_SECONDS = 0.25

_CONFIG = """\
ClusterName=bench
SlurmctldHost={controller}({address})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={directory}/munge.sock
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool/%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd-%n.pid
SlurmctldLogFile={directory}/slurmctld.log
SlurmdLogFile={directory}/slurmd-%n.log
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1
SlurmdParameters=config_overrides
MaxArraySize=100001
MaxJobCount=200000
GresTypes=gpu
PartitionName=all Nodes=ALL Default=YES State=UP
"""


class Slurm:
    """The controller on the first host, and a node on each: node1, node2, …. The GPUs are empty files."""

    def __init__(
        self, directory: Path, hosts: Sequence[Host], gpus: int, *, cpus: int = 0, has_epilog: bool = False
    ) -> None:
        self._directory = directory
        self.nodes = {f"node{number}": host for number, host in enumerate(hosts, 1)}
        self._first = hosts[0]
        self._env = os.environ | {"SLURM_CONF": str(directory / "slurm.conf")}
        self._processes: list[subprocess.Popen[bytes]] = []
        for name in ("state", "spool", "output"):
            (directory / name).mkdir(parents=True)
        for index in range(gpus):
            (directory / f"gpu{index}").touch()
        controller = socket.gethostname().partition(".")[0]
        config = _CONFIG.format(controller=controller, address=hosts[0].address, directory=directory)
        for name, host in self.nodes.items():
            config += f"NodeName={name} NodeAddr={host.address} CPUs={cpus or gpus} Gres=gpu:{gpus}\n"
        (directory / "slurm.conf").write_text(config + "Epilog=/bin/true\n" * has_epilog)
        (directory / "gres.conf").write_text(f"Name=gpu File={directory}/gpu[0-{gpus - 1}]\n")
        # Otherwise each name lookup would wait for a DNS server that the namespace cannot reach.
        names = "".join(f"{host.address} {name}\n" for name, host in self.nodes.items())
        (directory / "hosts").write_text(f"127.0.0.1 localhost\n{names}{hosts[0].address} {controller}\n")
        (directory / "munge.key").touch(0o600)
        (directory / "munge.key").write_bytes(os.urandom(128))

    def start(self) -> None:
        files = {"socket": "sock", "key-file": "key", "pid-file": "pid", "seed-file": "seed"}
        options = (f"--{key}={self._directory}/munge.{end}" for key, end in files.items())
        self._spawn(self._first, "munged", "-F", "--force", *options)
        wait_for((self._directory / "munge.sock").exists)
        self._spawn(self._first, "slurmctld", "-D")
        for name, host in self.nodes.items():
            named = ("unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$@"', "sh")
            self._spawn(host, *named, "slurmd", "-D", "-N", name)
        wait_for(lambda: self.shell("sinfo -h -o %t").stdout.strip() == "idle")

    def _inside(self, host: Host, *words: str) -> list[str]:
        return host.inside_with({"/etc/hosts": self._directory / "hosts"}, *words)

    def entrance(self) -> tuple[list[str], dict[str, str]]:
        """Return the prefix and the environment of a command that uses this Slurm."""
        return self._inside(self._first), self._env

    def _spawn(self, host: Host, *words: str) -> None:
        quiet = subprocess.DEVNULL
        self._processes.append(subprocess.Popen(self._inside(host, *words), env=self._env, stdout=quiet, stderr=quiet))

    def shell(self, script: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        command, cwd = self._inside(self._first, "sh", "-ec", script), directory or self._directory / "output"
        return subprocess.run(command, env=self._env, cwd=cwd, capture_output=True, text=True, check=False)

    def run_tasks(self, count: int, *, as_array: bool) -> float:
        """Return the seconds from the first submit until all `count` one-GPU tasks have succeeded."""
        sbatch = "sbatch -Q --gres=gpu:1 --wrap true"
        submit = f"{sbatch} --array=1-{count}" if as_array else f"for _ in $(seq {count}); do {sbatch}; done"
        began = time.perf_counter()
        self.shell(f'{submit}; while [ -n "$(squeue -h -o %i)" ]; do sleep {POLL_SECONDS}; done').check_returncode()
        seconds = time.perf_counter() - began
        assert set(self.shell("squeue -h -t all -o %T").stdout.split()) == {"COMPLETED"}
        return seconds

    def close(self) -> None:
        for process in reversed(self._processes):
            process.terminate()
            process.wait(30)


def is_here() -> bool:
    return all(shutil.which(program) for program in ("munged", "slurmctld", "slurmd", "sbatch"))
