"""Take one large file, or many small ones, along each path that carries files, beside rsync and the latest release.

Two daemons share this host. A time runs from the request until the files can be used and the disk is synced, so it
includes the start of a command or a job. `loop` is the CPU time of the busier event loop, and `peak` the larger peak of
the daemons' memory. It needs rsync, an sshd, and six times the size in $TMPDIR.
"""

import argparse
import os
import re
import shutil
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.bench import beside
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import ENDED, refuses, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.sshd import PRIVATE_RUN, provide_sshd
from tests.own_ports import free_port

SECONDS_MAX = 900


def make_data(data, case):
    data.mkdir()
    if case.endswith("MB"):
        block = bytearray(os.urandom(10**6))
        with open(data / "weights.bin", "wb") as file:
            for _ in range(int(case.removesuffix("MB"))):
                block[:8] = os.urandom(8)
                file.write(block)
        return
    for number in range(int(case) - 1):  # with the directories, which count towards a checkpoint's limit
        if number % 100 == 0:
            (directory := data / str(number)).mkdir()
        else:
            (directory / f"{number}.dat").write_bytes(os.urandom(4096))


def of_process(daemon, name, pattern):
    return int(re.search(pattern, Path(f"/proc/{daemon.pid}/{name}").read_text())[1])


@contextmanager
def row(title, daemons=()):
    os.sync()
    for each in daemons:
        Path(f"/proc/{each.pid}/clear_refs").write_text("5")
    before = {each: of_process(each, "schedstat", r"(\d+)") for each in daemons}
    began = time.perf_counter()
    yield
    os.sync()
    text = f"{title:34} {time.perf_counter() - began:6.2f} s"
    if daemons:
        loop = max(of_process(each, "schedstat", r"(\d+)") - before[each] for each in daemons)
        peak = max(of_process(each, "status", r"VmHWM:\s+(\d+)") for each in daemons)
        text += f"   loop {loop / 1e9:5.2f} s   peak {peak >> 10} MiB"
    print(text, flush=True)


def rsync(home, data):
    key = home / "key"
    port = free_port()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    command = [shutil.which("sshd", path=provide_sshd(home)), "-D", "-f", "/dev/null", "-h", key, "-oPidFile=none"]
    command += [f"-oListenAddress=127.0.0.1:{port}", f"-oAuthorizedKeysFile={key}.pub", "-oStrictModes=no"]
    if not os.geteuid():
        # Root's sshd needs a directory and an account, which only its own namespace gets.
        (home / "passwd").write_text("root:x:0:0::/run:/bin/sh\nsshd:x:65534:65534::/run/sshd:/bin/false\n")
        prepare = f'mkdir /run/sshd && mount --bind {home}/passwd /etc/passwd && exec "$@"'
        command = ["unshare", "--mount", *PRIVATE_RUN, "sh", "-c", prepare, "sh", *command]
    (home / "hosts").write_text(f"[127.0.0.1]:{port} {key.with_suffix('.pub').read_text()}")
    ssh = f"ssh -F /dev/null -p {port} -i {key} -oUserKnownHostsFile={home}/hosts -oBatchMode=yes"
    with subprocess.Popen(command) as sshd:
        try:
            wait_for(lambda: not refuses(f"127.0.0.1:{port}"))
            with row("rsync over ssh"):
                subprocess.run(["rsync", "-a", "-e", ssh, f"127.0.0.1:{data}", home / "got"], check=True)
        finally:
            sshd.terminate()


class Paths:
    def __init__(self, hosts, label, data):
        self.near, self.far = hosts.all
        self.label = label
        self.data = data

    def row(self, title):
        return row(f"{self.label}: {title}", (self.near, self.far))

    def command(self, *arguments):
        env = self.near.env | {"GPULAYER_DATA_DIR": str(self.near.data_dir)}
        done = subprocess.run([*self.near.command, *arguments], env=env, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr

    def wait(self, job):
        while (status := self.near.job(job))["state"] not in ENDED:
            time.sleep(0.05)
        assert status["state"] == "succeeded", status
        return job

    def weights(self):
        for title in ("a local model", "the same again"):
            with self.row(title):
                self.command("model", "pull", self.data, "--node", "n1")
        (reference,) = (each["reference"] for each in self.near.call("GET", "/v1/weights")["weights"])
        with self.row("weights"):
            self.command("model", "pull", reference, "--node", "n2")

    def results(self):
        job = self.wait(self.near.batch(["cp", "-al", str(self.data), "out"], node="n2"))
        with self.row("job cp"):
            self.command("job", "cp", f"{job}:out", self.near.home / "got")
        for title, node in (("an input", "n1"), ("an input of the same node", "n2")):
            with self.row(title):
                self.wait(self.near.batch(["true"], after=[f"{job}:out"], gpus=1, node=node))

    def checkpoint(self):
        saved = self.far.home / "saved"
        script = f"test -e ckpt/data && exit; trap 'exit 0' TERM; cp -a {self.data} ckpt; >{saved}; sleep 999 & wait"
        self.near.call("POST", "/v1/nodes/n1/cordon", {})
        job = self.near.batch(["sh", "-c", script], gpus=1, checkpoint="ckpt")
        wait_for(saved.exists, SECONDS_MAX)
        self.near.call("POST", "/v1/nodes/n1/uncordon")
        with self.row("a checkpoint"):
            self.near.call("POST", "/v1/nodes/n2/drain", {})
            self.wait(job)

    def bundle(self):
        with self.row("a bundle"):
            self.command("submit", "--bundle", self.data, "--node", "n1", "--", "true")


def measure(path, source, home, data):
    hosts = Hosts(home, 2, config=ONE_GPU)
    for each in hosts.all:
        each.command = source.command
        each.env["XDG_CACHE_HOME"] = str(home / "cache")
    try:
        getattr(Paths(hosts.start(), source.label, data), path)()
    finally:
        hosts.end()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=["500MB", "5000MB", "10000", "100000"], help="a size or a count")
    parser.add_argument("--paths", default="weights,results,checkpoint", help="also: bundle")
    beside.add_option(parser)
    given = parser.parse_args()
    with beside.sources(given.only) as sources:
        for case in given.cases:
            print(f"--- {case}")
            with tempfile.TemporaryDirectory() as top:
                make_data(data := Path(top, "data"), case)
                with tempfile.TemporaryDirectory() as home:
                    rsync(Path(home), data)
                for path in given.paths.split(","):
                    for source in sources:
                        with tempfile.TemporaryDirectory() as home:
                            measure(path, source, Path(home), data)


if __name__ == "__main__":
    main()
