"""A private daemon for one case, which is used only as a user would: through the command line."""

import json
import os
import shlex
import subprocess
import sys
import time
from contextlib import contextmanager

from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE
from tests.hardware.case import wait_for
from tests.hardware.host import PROGRAMS

GPULAYER = (sys.executable, "-m", "gpulayer")
DETECTION_SECONDS_MAX = 15
ENDED = ("succeeded", "failed", "cancelled", "lost")


def program(name, *arguments, python=sys.executable):
    return [python, PROGRAMS / f"{name}.py", *arguments]


class Node:
    def __init__(self, directory, *, card=None, config="", path=None):
        """With `card`, the daemon has only that GPU. `path` is a directory to put first on its PATH."""
        self.directory = directory
        self.project = directory / "project"
        self.project.mkdir(parents=True, exist_ok=True)
        self.log = directory / "daemon.log"
        (directory / "gpulayer.toml").write_text(config)
        # The host may be in a cluster, and its user logged in to one. No setting of either may reach this daemon.
        self.env = {
            name: value
            for name, value in os.environ.items()
            if name == ROOT_VARIABLE or not name.startswith("GPULAYER_")
        }
        self.env |= {
            "GPULAYER_DATA_DIR": str(directory / "data"),
            "GPULAYER_CONFIG": str(directory / "gpulayer.toml"),
            "XDG_CONFIG_HOME": str(directory / "config"),
            "XDG_CACHE_HOME": str(directory / "cache"),
        }
        if path:
            self.env["PATH"] = f"{path}:{self.env['PATH']}"
        self._only = {"CUDA_VISIBLE_DEVICES": card.uuid} if card else {}
        self._process = None

    def start(self):
        ports = ["--api-port", "0", "--peer-port", "0", "--gateway-port", "0"]
        with open(self.log, "a") as log:
            self._process = subprocess.Popen(
                [*GPULAYER, "up", *ports], env=self.env | self._only, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        wait_for(lambda: self._process.poll() is not None or self._run("job", "list").returncode == 0)
        assert self._process.poll() is None, f"the daemon has not started: {self.log.read_text()}"
        found = wait_for(lambda: self.view()["devices"], DETECTION_SECONDS_MAX)
        assert found, f"no GPU was detected: {self.view()['undetected']}"

    def kill(self):
        self._process.kill()
        self._process.wait()

    def _run(self, *arguments):
        command = [*GPULAYER, *map(str, arguments)]
        return subprocess.run(
            command, env=self.env, cwd=self.project, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )

    def cli(self, *arguments, may_fail=False):
        """Run a command, and put it into the case's log with its output."""
        print(f"{time.strftime('%X')} $ gpulayer {shlex.join(map(str, arguments))}")
        done = self._run(*arguments)
        print(done.stdout, done.stderr, sep="", end="")
        assert may_fail or done.returncode == 0, f"{arguments[0]} exits with {done.returncode}: {done.stderr}"
        return done

    def json(self, *arguments):
        done = self._run(*arguments, "--json")
        assert done.stdout, f"{arguments[0]} exits with {done.returncode}: {done.stderr}"
        return json.loads(done.stdout)

    def view(self):
        (node,) = self.json("top")["nodes"].values()
        return node

    def device(self):
        (device,) = self.view()["devices"]
        return device

    def is_free(self):
        device = self.device()
        return device["share_free"] == 1 and not device["unhealthy"] and not device["foreign"]

    def job(self, name):
        return self.json("job", "status", name)

    def replica(self, name):
        return self.job(name)["replicas"][0]

    def output(self, name):
        return self._run("job", "logs", name).stdout

    def news(self, name, event):
        """Return the lines of JSON that the job's program has printed about this event."""
        return news_in(self.output(name), event)

    def wait_for_news(self, name, event):
        wait_for(lambda: self.news(name, event) or self.job(name)["state"] in ENDED)
        assert self.news(name, event), f"{name} has ended before '{event}': {self.output(name)}"
        return self.news(name, event)[-1]

    def cancel_all(self):
        if live := [job["id"] for job in self.json("job", "list")]:
            self.cli("job", "cancel", *live, "--force", "--wait", "15s", may_fail=True)

    def end(self):
        try:
            if self._process.poll() is None:
                for job in self.json("job", "list", "--all"):
                    self.cli("job", "status", job["id"], may_fail=True)
                    self.cli("job", "logs", job["id"], may_fail=True)
                self.cancel_all()
                self._process.terminate()
                self._process.wait()
        finally:
            print(f"The daemon's log:\n{self.log.read_text()}")
            self.log.unlink()


def news_in(output, event):
    lines = [json.loads(line) for line in output.splitlines() if line.startswith('{"event"')]
    return [each for each in lines if each["event"] == event]


@contextmanager
def running_node(directory, **options):
    node = Node(directory, **options)
    try:
        node.start()
        yield node
    finally:
        node.end()
