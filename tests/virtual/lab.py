"""A full cluster with a notebook, a stateful notebook and a model, as its user and its admin see it."""

import itertools
import socket
from contextlib import suppress

import trio

import gpulayer
from gpulayer.model.errors import GpulayerError
from tests.virtual import edges
from tests.virtual.hosts import Host, eventually
from tests.virtual.jobs import PROGRAM, Notebook, Training


class Lab:
    def __init__(self, size, root, nursery, *, has_stateful):
        self.hosts = [Host(number + 1, root, nursery) for number in range(size)]
        self.root = root
        self.notebook = Notebook("notebook", root, is_stateful=False)
        self.stateful = Notebook("stateful", root, is_stateful=True) if has_stateful else None
        self.notebooks = [each for each in (self.notebook, self.stateful) if each]
        self.trainings = []
        self._numbers = itertools.count(1)

    @property
    def desk(self):
        """A host which the user can reach, if there is one."""
        return max(self.hosts, key=lambda host: host.has_daemon and host.is_connected)

    @property
    def client(self):
        return self.desk.client

    def host(self, name):
        return next(each for each in self.hosts if each.name == name)

    def new_name(self, kind):
        return f"{kind}-{next(self._numbers)}"

    async def form(self):
        first, *others = self.hosts
        await first.start_daemon()
        for host in others:
            await self.join(host)
        await trio.sleep(15)  # for the choice of voters
        for each in self.notebooks:
            options = {"stateful": True} if each.is_stateful else {}
            argv = (*PROGRAM, "serve", str(each.journal))
            await self.client.submit(gpulayer.service(argv, name=each.name, **options))
        argv = (*PROGRAM, "serve", str(self.root / "model.journal"))
        await self.client.submit(gpulayer.service(argv, name="model", model="tiny"))

    async def join(self, host):
        leader = await eventually(self.leader)
        await host.start_daemon(await leader.client.create_join_token(advertise=leader.address))

    async def leader(self):
        return self.host((await self.client.cluster())["leader"])

    async def host_of(self, role):
        """Return the host of the `notebook`, of the `stateful` one, of the `leader` or of a `follower`."""
        if role == "stateful" and self.stateful:
            return self.stateful.runs[-1].host
        if role in ("notebook", "stateful"):
            address, _ = await eventually(lambda: self.endpoint("notebook"))
            return edges.HOSTS[address]
        leader = await eventually(self.leader)
        return leader if role == "leader" else max(self.hosts, key=lambda host: host is not leader)

    async def train(self, *, shares="", **options):
        """Submit a training. `shares` is how its attempts get one directory: through `run` or through `workdir`."""
        training = Training(self.new_name("train"), self.root)
        if shares:
            training.workdir = self.root / training.name
            training.workdir.mkdir()
            options["workdir"] = str(training.workdir)
        request = gpulayer.batch((*PROGRAM, "train", str(training.journal)), name=training.name, **options)
        await (self.client.run(request) if shares == "run" else self.client.submit(request))
        return training

    async def fill(self, options):
        """Start a training on every GPU."""
        self.trainings = [await self.train(gpus=1, **options) for _ in self.hosts]

        async def all_run():
            return all(each.runs for each in self.trainings)

        assert await eventually(all_run), [(each["name"], each["reason"]) for each in await self.client.jobs()]

    async def finish_trainings(self):
        async def have_ended():
            for training in self.trainings:
                training.finish()
            return all(each["kind"] == "service" for each in await self.client.jobs())

        assert await eventually(have_ended), "the trainings do not end"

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

    async def ask(self, notebook, line=""):
        """Return the notes in its directory, or None if it does not answer."""
        if endpoint := await self.endpoint(notebook.name):
            with suppress(ConnectionError), socket.create_connection(endpoint, timeout=30) as connection:
                connection.sendall(f"{line}\n".encode())
                with connection.makefile() as answer:
                    return set(answer.read().split())
        return None

    async def write_note(self, notebook):
        """Return the notes in its directory, or None if it has not saved the new one."""
        note = self.new_name("note")
        endpoint = await self.endpoint(notebook.name)
        found = await self.ask(notebook, note) if endpoint else None
        if not found or note not in found:
            return None
        notebook.notes[note] = edges.HOSTS[endpoint[0]]
        return found

    async def is_whole(self):
        nodes = await self.client.nodes()
        are_nodes_back = all(each["state"] in ("alive", "left") and not each["marks"] for each in nodes)
        services = ("model", *(each.name for each in self.notebooks))
        return are_nodes_back and all([await self.endpoint(name) for name in services])
