"""A lab of workstations with default options, whose hosts can be booted, and whose clocks and disks can go wrong."""

import atexit
import json
import os
import re
import shutil
import struct
import subprocess
import tempfile
import time
import uuid
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import pytest

from tests.forking.process import LIBRARIES, with_constants
from tests.hosts.hosts import Cluster, Node
from tests.hosts.network import missing
from tests.integration.daemon import GPULAYER, Answered, wait_for

DAY = 86400
BOOT_ID = "/proc/sys/kernel/random/boot_id"
# The same rules, with seconds in place of minutes.
HURRIED = """
import sys
if sys.argv[1] == "up":
    from gpulayer.node.leader import clock_watch
    from gpulayer.node.membership import advertise, certificates, network_warnings
    from gpulayer.node.raft import raft_server
    from gpulayer.node.worker import leaderless
    leaderless.ALONE_SECONDS = raft_server.HUNG_SECONDS = 2.0
    clock_watch.POLL_SECONDS = certificates.POLL_SECONDS = 0.2
    advertise.POLL_SECONDS = network_warnings.ADDRESS_POLL_SECONDS = 0.2
"""
_GET_STATUS = ("curl", "-qsk", "--noproxy", "*", "--max-time", "5", "-o", os.devnull, "-w", "%{http_code}")


@cache
def bad_host_library():
    directory = tempfile.mkdtemp(prefix="bad-host")
    atexit.register(shutil.rmtree, directory)
    library = f"{directory}/bad_host.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("bad_host.c")], check=True)
    LIBRARIES.add(library)
    return library


class Workstation(Node):
    def __init__(self, host, home, *, is_hurried):
        program = with_constants(HURRIED) if is_hurried else GPULAYER
        super().__init__(host, home, command=host.inside_with({BOOT_ID: home / "boot_id"}, *program))
        (home / "clock").write_bytes(bytes(8))
        (home / "boot_id").write_text(str(uuid.uuid4()))
        (home / "systemctl").write_text("#!/bin/sh\necho stopping\n")
        (home / "systemctl").chmod(0o755)
        self.env |= {
            "LD_PRELOAD": bad_host_library(),
            "BAD_HOST": str(home),
            "NOTIFY_SOCKET": str(home / "notify"),
            "PATH": f"{home}:{os.environ['PATH']}",
        }
        self.options = ()
        self._set_address(host.address)

    def up(self, *more):
        return super().up("--bind", "0.0.0.0", *self.options, *more)

    def boot(self):
        (self.home / "boot_id").write_text(str(uuid.uuid4()))
        self.host.power_on()
        self.up()
        return self.wait_until_ready()

    def cut_power(self):
        self.host.power_off()
        self.process.wait(60)

    def shut_down(self):
        assert self.stop() == 0, self.log_tail()
        self.host.power_off()

    def set_clock(self, error_seconds):
        with open(self.home / "clock", "r+b") as file:
            file.write(struct.pack("q", error_seconds))

    def renew_lease(self):
        """Take another address, as from DHCP."""
        *network, block, own = self.host.address.split(".")
        self._set_address(".".join([*network, str(int(block) + 1), own]))

    def _set_address(self, address):
        self.host.address = address
        self.host.run("ip", "address", "flush", "dev", "eth0")
        self.host.add_address(address)
        self.host.run("ip", "route", "replace", "default", "dev", "eth0")

    def move_data_dir(self):
        """Do what `mv` does between two disks."""
        old = self.data_dir
        self.place(self.home / f"data{uuid.uuid4().hex[:4]}")
        subprocess.run(["cp", "-a", old, self.data_dir], check=True)
        shutil.rmtree(old)

    def errors(self):
        """Return the errors that doctor finds, each with its hint."""
        done = self.cli("doctor", "--json", env={"GPULAYER_CONFIG": str(self.config_path)})
        findings = [each for each in json.loads(done.stdout)["findings"] if each["status"] == "error"]
        assert done.returncode == bool(findings), done.stderr
        return "\n".join(f"{each['text']}; {each['hint']}" for each in findings)

    def follow_hint(self, command, *more):
        """Run the command as doctor prints it."""
        printed = wait_for(lambda: re.search(f"gpulayer ({command})", self.errors()), what=self.errors)
        done = self.cli(*printed[1].split(), *more)
        assert done.returncode == 0, done.stderr

    def accepts_jobs(self):
        with suppress(Answered, OSError):
            return bool(self.call("POST", "/v1/jobs", {"kind": "batch", "command": ["true"]}, timeout=2))
        return False

    def serves(self, name):
        """Return whether a request through this host's gateway gets an answer."""
        with suppress(Answered, OSError):
            command = self.host.inside(*_GET_STATUS, f"{self.status()['gateway_url']}/s/{name}/")
            return subprocess.run(command, capture_output=True, text=True).stdout.strip() == "200"
        return False


class Lab(Cluster):
    def __init__(self, directory, count, *, is_hurried):
        super().__init__(directory, count)
        self.nodes = [Workstation(each.host, each.home, is_hurried=is_hurried) for each in self.nodes]
        self.skipped_seconds = 0

    def skip(self, seconds):
        """Let time pass, on the wall clocks. A running daemon would doubt the jump, so each one restarts."""
        self.skipped_seconds += seconds
        running = self.running()
        for node in running:
            node.kill9()
        for node in self.nodes:
            node.set_clock(self.skipped_seconds)
        for node in running:
            node.up()
            node.wait_until_ready()

    def start(self):
        super().start()
        self.wait_for(self.has_all_logs)
        return self

    def has_all_logs(self):
        found = self[1].call("GET", "/v1/cluster")
        eligible = sum(each.options != ("--voter", "no") for each in self.nodes)
        is_complete = len(found["members"]) == eligible and len(found["voters"]) == (3 if eligible == 3 else 1)
        return is_complete and all(each["lag"] == 0 for each in found["members"])

    def serve(self, node):
        self.serve_on(node, name=f"web-{node.name}", expose=True, public=True)
        self.wait_for(lambda: node.serves(f"web-{node.name}"))

    def wait_until_well(self):
        """Every host runs a job with the right date, and every service answers through every gateway."""
        self.wait_for_one_view()
        for node in self.nodes:
            self.wait_for(node.accepts_jobs, f"{node.name} accepts no job")
        self.wait_for(self.has_all_logs, "a log lags")

        def runs_on_time(node):
            job = node.wait_ended(node.batch(["true"], node=node.name))
            assert job["state"] == "succeeded", job
            return abs(job["submitted_at_utc"] - time.time() - self.skipped_seconds) < 120 or time.sleep(1)

        services = [each["name"] for each in self[1].call("GET", "/v1/jobs")["jobs"] if each["kind"] == "service"]
        for node in self.nodes:
            self.wait_for(lambda node=node: runs_on_time(node), "the cluster's time is wrong")
            wait_for(lambda node=node: all(map(node.serves, services)), what=lambda: self[1].cli("status").stdout)


@contextmanager
def lab_of(directory, count, *, is_hurried=True):
    if reason := missing():
        pytest.skip(reason)
    if shutil.which("cc") is None:
        pytest.skip("needs a C compiler")
    lab = Lab(directory, count, is_hurried=is_hurried)
    try:
        yield lab
    finally:
        lab.close()
