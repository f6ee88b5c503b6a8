"""Run a one-node Slurm (Debian's slurm-wlm) as the baseline of bench_tasks, with its scheduling delays turned off.

It runs from a temporary directory in its own network namespace, so it needs root. It has no accounting and no cgroups,
which would only slow it down. It schedules about once a second, unless an epilog's end triggers a pass.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

from tests.hosts.network import Host
from tests.integration.daemon import wait_for

POLL_SECONDS = 0.25

_CONFIG = """\
ClusterName=bench
SlurmctldHost={name}({address})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={directory}/munge.sock
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd.pid
SlurmctldLogFile={directory}/slurmctld.log
SlurmdLogFile={directory}/slurmd.log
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
NodeName={name} NodeAddr={address} CPUs={gpus} Gres=gpu:{gpus}
PartitionName=all Nodes=ALL Default=YES State=UP
"""


class Slurm:
    """munged, slurmctld and slurmd on `host`, with empty files as GPUs."""

    def __init__(self, directory: Path, host: Host, gpus: int, *, has_epilog: bool = False) -> None:
        self._directory, self._host = directory, host
        self._env = os.environ | {"SLURM_CONF": str(directory / "slurm.conf")}
        self._processes: list[subprocess.Popen[bytes]] = []
        for name in ("state", "spool", "output"):
            (directory / name).mkdir(parents=True)
        for index in range(gpus):
            (directory / f"gpu{index}").touch()
        name = socket.gethostname().partition(".")[0]
        config = _CONFIG.format(name=name, address=host.address, directory=directory, gpus=gpus)
        (directory / "slurm.conf").write_text(config + "Epilog=/bin/true\n" * has_epilog)
        (directory / "gres.conf").write_text(f"Name=gpu File={directory}/gpu[0-{gpus - 1}]\n")
        # Otherwise each name lookup would wait for a DNS server that the namespace cannot reach.
        (directory / "hosts").write_text(f"127.0.0.1 localhost\n{host.address} {name}\n")
        (directory / "munge.key").touch(0o600)
        (directory / "munge.key").write_bytes(os.urandom(128))

    def start(self) -> None:
        files = {"socket": "sock", "key-file": "key", "pid-file": "pid", "seed-file": "seed"}
        self._spawn(
            "munged", "-F", "--force", *(f"--{key}={self._directory}/munge.{end}" for key, end in files.items())
        )
        wait_for((self._directory / "munge.sock").exists)
        self._spawn("slurmctld", "-D")
        self._spawn("slurmd", "-D")
        wait_for(lambda: self._run("sinfo -h -o %t || true").strip() == "idle")

    def _inside(self, *words: str) -> list[str]:
        return self._host.inside_with({"/etc/hosts": self._directory / "hosts"}, *words)

    def entrance(self) -> tuple[list[str], dict[str, str]]:
        """Return the prefix and the environment of a command that uses this Slurm."""
        return self._inside(), self._env

    def _spawn(self, *words: str) -> None:
        quiet = subprocess.DEVNULL
        self._processes.append(subprocess.Popen(self._inside(*words), env=self._env, stdout=quiet, stderr=quiet))

    def _run(self, script: str) -> str:
        command, output = self._inside("sh", "-ec", script), self._directory / "output"
        return subprocess.run(command, env=self._env, cwd=output, capture_output=True, text=True, check=True).stdout

    def run_tasks(self, count: int, *, as_array: bool) -> float:
        """Return the seconds from the first submit until all `count` one-GPU tasks have succeeded."""
        sbatch = "sbatch -Q --gres=gpu:1 --wrap true"
        submit = f"{sbatch} --array=1-{count}" if as_array else f"for _ in $(seq {count}); do {sbatch}; done"
        began = time.perf_counter()
        self._run(f'{submit}; while [ -n "$(squeue -h -o %i)" ]; do sleep {POLL_SECONDS}; done')
        seconds = time.perf_counter() - began
        assert set(self._run("squeue -h -t all -o %T").split()) == {"COMPLETED"}
        return seconds

    def close(self) -> None:
        for process in reversed(self._processes):
            process.terminate()
            process.wait(30)


def is_here() -> bool:
    return all(shutil.which(program) for program in ("munged", "slurmctld", "slurmd", "sbatch"))
