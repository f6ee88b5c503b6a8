"""A host with one GPU, whose daemon is a task of this process. Its options are the defaults, but for a small disk."""

import os
from contextlib import ExitStack

import trio

from gpulayer import aio
from gpulayer.model.errors import GpulayerError
from gpulayer.node import startup
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.worker import downtime
from gpulayer.runtime.process.shim_link import lock_holders
from gpulayer.shim import linux, tree
from tests.integration.daemon import remove_port_filter
from tests.virtual import edges

CONFIG = """
name = "{name}"
data_dir = "{data_dir}"
bind = "{address}"
api_port = 0
peer_port = 0
join = {seeds}
storage.free_min = "8MiB"
containers.engine = "off"
supervision.cgroups = "off"
env.HOST_ADDRESS = "{address}"

[[accelerators]]
kind = "cuda"
model = "Fake"
memory = "24GiB"
"""


async def eventually(question, seconds=90):
    """Return the first true answer, or None if there is none in time."""
    with trio.move_on_after(seconds):
        while True:
            try:
                if answer := await question():
                    return answer
            except GpulayerError:
                pass
            await trio.sleep(2)
    return None


class Host:
    def __init__(self, number, root, nursery):
        self.name = f"gpu{number}"
        self.address = f"127.0.86.{number}"
        self.data_dir = root / self.name
        self.client = aio.connect(f"unix://{self.data_dir}/gpulayer.sock")
        self.clock_error = 0
        self.disk_bytes_left = None
        """What other programs leave of the disk for the data directory. None: the real disk's figures apply."""
        self.has_power = True
        self.has_cable = True
        self.is_shutting_down = False
        self.has_daemon = False
        self._nursery = nursery
        edges.HOSTS[self.address] = self

    @property
    def is_connected(self):
        return self.has_power and self.has_cable

    async def start_daemon(self, invitation=None):
        path = self.data_dir.with_suffix(".toml")
        path.write_text(CONFIG.format(**vars(self), seeds=[invitation["seed"]] if invitation else []))
        token = {"GPULAYER_JOIN_TOKEN": invitation["token"]} if invitation else {}
        config = load_config(UpOptions(config=str(path)), {**os.environ, **token}, uid=os.getuid())
        self.sigterm = trio.Event()
        self._exited = trio.Event()
        self._life = trio.CancelScope()
        self._nursery.start_soon(self._run_daemon, config)
        assert await eventually(self.client.whoami), f"the daemon of {self.name} does not start"
        self.has_daemon = True

    async def _run_daemon(self, config):
        edges.HOST.set(self)
        with self._life, ExitStack() as self.at_exit:
            self.at_exit.callback(remove_port_filter, self.data_dir)
            await startup._main(config, ServiceNotifier({}))
        self._exited.set()

    async def stop_daemon(self):
        self.has_daemon = False
        self.sigterm.set()
        await self._exited.wait()

    async def shut_down(self):
        self.is_shutting_down = True
        await self.stop_daemon()
        await self.cut_power()

    async def cut_power(self):
        self.has_power = self.has_daemon = self.is_shutting_down = False
        self._life.cancel()
        await self._exited.wait()
        sandboxes = self.data_dir / "sandboxes"
        for holder in lock_holders(sandboxes):
            # The shim dies first, so that it records no exit.
            for process in filter(None, [tree.process_stat(holder.shim.pid), *tree.descendants(holder.shim.pid)]):
                tree.signal_process(process, 9)
        edges.expect_processes()
        await trio.sleep(1)
        for note in (self.data_dir / downtime.FILE_NAME, *sandboxes.rglob("*")):
            if note.is_file() and linux.boot_id().encode() in (content := note.read_bytes()):
                note.write_bytes(content.replace(linux.boot_id().encode(), linux.boot_id()[::-1].encode()))

    async def boot(self):
        self.has_power = True
        edges.rewire()
        await self.start_daemon()

    async def leave(self):
        """Return all that the daemon has reported."""
        reports = [each async for each in self.client.leave()]
        self.has_daemon = False
        await self._exited.wait()
        return reports

    def files_on_disk(self):
        """Return the names in all working directories, wherever the daemon keeps them."""
        return {path.name for path in self.data_dir.rglob("work/*")}

    def files_in(self, places):
        """Return the names below these paths, which may have a `*`."""
        patterns = [(self.data_dir / each).relative_to(self.data_dir) / "**/*" for each in places]
        return {path.name for pattern in patterns for path in self.data_dir.glob(str(pattern))}

    def fill_disk(self, *, free_mib):
        """Let another program take all but this much, or with None give everything back."""
        self.disk_bytes_left = None if free_mib is None else edges.used_bytes(self.data_dir) + free_mib * 2**20

    def set_cable(self, *, is_plugged):
        self.has_cable = is_plugged
        edges.rewire()
