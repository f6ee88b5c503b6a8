"""A full cluster, and what its user knows: the notes that a notebook has accepted, and what each training has done."""

import itertools
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

import gpulayer
from gpulayer.model.errors import GpulayerError
from gpulayer.shim import tree
from tests.virtual import edges
from tests.virtual.hosts import Host, eventually

PROGRAM = (sys.executable, "-IS", str(Path(__file__).with_name("program.py")))


class Run(NamedTuple):
    pid: int
    host: Host
    state: str


class Training:
    def __init__(self, name, journal, options):
        self.name = name
        self.journal = journal
        self.options = options
        journal.touch()

    @property
    def runs(self):
        """Oldest first."""
        runs = {}
        for pid, address, state in map(str.split, self.journal.read_text().splitlines()):
            process = tree.process_stat(int(pid))
            has_vanished = state == "running" and (process is None or process.is_zombie)
            runs[pid] = Run(int(pid), edges.HOSTS[address], "killed" if has_vanished else state)
        return list(runs.values())

    def finish(self):
        for run in self.runs:
            if run.state == "running":
                os.kill(run.pid, signal.SIGUSR1)
                edges.expect_processes()


class Lab:
    def __init__(self, size, root, nursery):
        self.hosts = [Host(number + 1, root, nursery) for number in range(size)]
        self.root = root
        self.notes = []
        self.trainings = []
        self._numbers = itertools.count(1)

    @property
    def client(self):
        """That of a host which the user can reach, if there is one."""
        return max(self.hosts, key=lambda host: host.has_daemon and host.is_connected).client

    def host(self, name):
        return next(each for each in self.hosts if each.name == name)

    async def form(self):
        first, *others = self.hosts
        await first.start_daemon()
        for host in others:
            await host.start_daemon(await first.client.create_join_token(advertise=first.address))
        await trio.sleep(15)  # for the choice of voters
        await self.client.submit(gpulayer.service((*PROGRAM, "serve"), name="notebook"))
        await self.client.submit(gpulayer.service((*PROGRAM, "serve"), name="model", model="tiny"))

    async def leader(self):
        return self.host((await self.client.cluster())["leader"])

    async def fill(self, options):
        """Start a training on every GPU."""
        self.trainings = []
        for each in options:
            name = f"train-{next(self._numbers)}"
            training = Training(name, self.root / name, each)
            argv = (*PROGRAM, "train", str(training.journal))
            await self.client.submit(gpulayer.batch(argv, name=name, gpus=1, **each))
            self.trainings.append(training)

        async def all_run():
            return all(each.runs for each in self.trainings)

        assert await eventually(all_run), [(each["name"], each["reason"]) for each in await self.client.jobs()]

    async def status(self, name):
        return await (await self.client.job(name)).status()

    async def endpoint(self, name):
        """Return the address at which the cluster offers a service, if the user can reach it."""
        with suppress(GpulayerError), trio.move_on_after(5):
            for replica in (await self.status(name))["replicas"]:
                if replica["endpoint"] and self.host(replica["node"]).is_connected:
                    address, port = replica["endpoint"].split(":")
                    return address, int(port)
        return None

    async def ask_notebook(self, line=""):
        """Return its notes, or None if it does not answer."""
        if endpoint := await self.endpoint("notebook"):
            with suppress(ConnectionError), socket.create_connection(endpoint, timeout=30) as connection:
                connection.sendall(f"{line}\n".encode())
                with connection.makefile() as answer:
                    return answer.read().split()
        return None

    async def write_note(self):
        note = f"note-{next(self._numbers)}"
        if answer := await self.ask_notebook(note):
            self.notes.append(note)
        return answer

    async def is_whole(self):
        nodes = await self.client.nodes()
        are_nodes_back = all(each["state"] == "alive" and not each["marks"] for each in nodes)
        return are_nodes_back and await self.endpoint("notebook") and await self.endpoint("model")
