"""A simulated GPU host: a root daemon whose only simulated part is NVIDIA's libraries.

The daemon has a mount namespace of its own. There, the loader's cache has the fake driver, /etc/ld.so.preload has the
libraries that replace the engine's copies, and this machine's CUDA toolkit is hidden. No variable is involved, so the
jobs of every account see the same, and no file of an engine changes.

The host has only loopback, unless it is to install an engine itself.
"""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from gpulayer.runtime.accelerators.device_files import isolation_error
from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE
from tests.accounts import Accounts, open_directory
from tests.core.serving.hosts import CARDS, CUDA
from tests.fakes.hub import FakeHub
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon, wait_for
from tests.integration.gpus import devices
from tests.null_gpu import models
from tests.null_gpu.engines import STORE, VLLM_WHEELS, installed
from tests.own_ports import free_port

GPULAYER = (sys.executable, "-m", "gpulayer")
START_SECONDS_MAX = 1800
# An assumption. PyTorch reports 23.52 GiB for an RTX 4090 of 24,564 MiB.
RESERVED_MIB = 480
# The distribution's programs, without this machine's engines and toolkits.
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
NVIDIA_MAJOR, CONTROL_MINOR = 195, 255
_CLONE_NEWNET = 0x40000000
# $0 is the host's directory.
_BOOT = """
set -e
mount --bind "$0/accounts/etc" /etc
mount -t tmpfs none /var/cache/ldconfig
for toolkit in /usr/local/cuda*/; do [ ! -d "$toolkit" ] || mount -t tmpfs none "$toolkit"; done
layers="lowerdir=$STORE,upperdir=$0/store,workdir=$0/work"
[ ! -d "$0/store" ] || mount -t overlay none -o "$layers" "$0/node/data/weights"
ldconfig -X
find "$0/on-top" -type f >/etc/ld.so.preload
unset STORE
exec "$@"
"""

needs_device_filter = pytest.mark.skipif(bool(isolation_error("auto")), reason="needs cgroup v2 and eBPF")


class Host:
    def __init__(self, home, hub, card, driver, gpus, config):
        self.home, self.hub = home, hub
        self.accounts = Accounts(home / "accounts", has_own_etc=True)
        self.driver = driver_in(home, CARDS[card], driver, gpus)
        env = hub.env(home / "hf") | {ROOT_VARIABLE: str(self.driver.root), "PATH": PATH}
        # What an engine leaves there must not help the next host.
        for name in ("HOME", "TMPDIR"):
            env[name] = str(home / name.lower())
            os.mkdir(env[name])
            os.chmod(env[name], 0o1777 if name == "TMPDIR" else 0o700)
        self.node = Daemon(home / "node", config=config, env=env, command=GPULAYER)

    def boot(self, engine, built, *, shares_store):
        shutil.copy(built.driver, self.driver.library.parent)
        (self.home / "on-top").mkdir()
        for library in built.on_top:
            shutil.copy(library, self.home / "on-top")
        (self.home / "accounts/etc/ld.so.conf.d/00-null-gpu.conf").write_text(f"{self.driver.library.parent}\n")
        if shares_store:
            self._prepare_overlay(engine)
        self.node.command = ["unshare", "--mount", "sh", "-c", _BOOT, str(self.home), *GPULAYER]
        self.node.start(env={"STORE": str(STORE)})
        self.node.command = list(GPULAYER)
        wait_for(lambda: len(devices(self.node)) == len(self.driver.gpus))

    def _prepare_overlay(self, engine):
        """An environment's scripts name its interpreter by its whole path, so the host gets its own copies of those."""
        here = self.environment_of(engine)
        self.node.data_dir.mkdir(mode=0o711)
        for directory in (self.home / "work", self.node.data_dir / "weights"):
            directory.mkdir()
        scripts = self.home / "store/sets" / here.name / "bin"
        scripts.mkdir(parents=True)
        for path in (engine.directory / "bin").iterdir():
            if not path.is_symlink() and path.stat().st_size < 2**16:
                old = rb"/[^\s'\"]*/sets/" + here.name.encode()
                (scripts / path.name).write_bytes(re.sub(old, bytes(here), path.read_bytes()))
                shutil.copymode(path, scripts / path.name)

    def environment_of(self, engine):
        """Return the engine's directory as this host's jobs see it."""
        return self.node.data_dir / "weights/sets" / engine.directory.name

    def publish(self, model):
        """Put a hollow model on the host's hub."""
        self.hub.add(model.name, models.files_of(models.directory_of(model, installed(VLLM_WHEELS).python)))

    def spawn(self, *arguments, **options):
        """Start a gpulayer command that may take long."""
        env = self.node.env | {"GPULAYER_DATA_DIR": str(self.node.data_dir)} | options.pop("env", {})
        command = self.by_hand("env", f"--chdir={options.pop('cwd', self.home)}", *GPULAYER, *arguments)
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
        return subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, text=True, **options)

    def cli(self, *arguments, **options):
        with self.spawn(*arguments, **options) as command:
            try:
                stdout, stderr = command.communicate(timeout=START_SECONDS_MAX)
            finally:
                command.kill()
        return subprocess.CompletedProcess(arguments, command.returncode, stdout, stderr)

    def by_hand(self, *command):
        """Return the command line that runs a program on this host without gpulayer."""
        return ["nsenter", f"--target={self.node.pid}", "--mount", *map(str, command)]

    @contextmanager
    def engine_by_hand(self, job, weights, log, *more, **variables):
        """Run a plan's command without gpulayer, and yield its process and its port. `weights` is any directory."""
        port = free_port()
        env = {name: self.node.env[name] for name in ("PATH", "HOME", "TMPDIR")} | job["env"] | variables
        env |= {"GPULAYER_HOST": "127.0.0.1", "GPULAYER_PORT": str(port), "GPULAYER_WEIGHTS": str(weights)}
        env |= {"GPULAYER_WEIGHTS_1": str(self.environment_of(installed(VLLM_WHEELS)))}
        command = self.by_hand(*job["command"], *more)
        with (
            open(log, "w") as output,
            subprocess.Popen(command, env=env, stdout=output, stderr=output, start_new_session=True) as process,
        ):
            try:
                yield process, port
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def simulated_host(card, driver=580, *, gpus=1, engine=VLLM_WHEELS, config="", installs_itself=False, accounts=()):
    """`engine` is the env:// reference that the host has. With `installs_itself`, it begins without it."""
    with ExitStack() as stack:
        home = stack.enter_context(open_directory())
        found = installed(engine)
        built = found.libraries()
        if not installs_itself:
            stack.enter_context(_only_loopback())
        host = Host(home, stack.enter_context(closing(FakeHub())), card, driver, gpus, config)
        stack.callback(host.driver.remove_locks)
        stack.callback(host.node.end)
        for name in accounts:
            host.accounts.add(name)
        host.boot(found, built, shares_store=not installs_itself)
        yield host


def driver_in(home, card, version, count):
    model, memory_mib, capability = card
    driver = FakeNvml(home, gpus=0).keep_records()
    major, minor = map(int, CUDA[version].split("."))
    driver.driver, driver.cuda = f"{version}.65.06", major * 1000 + minor * 10
    driver.device_node("nvidiactl", NVIDIA_MAJOR, CONTROL_MINOR)
    for number, gpu in enumerate(driver.add(count, model=model, memory_mib=memory_mib)):
        gpu.compute_capability, gpu.reserved_mib = capability, RESERVED_MIB
        driver.device_node(f"nvidia{number}", NVIDIA_MAJOR, number)
    driver.write()
    return driver


@contextmanager
def _only_loopback():
    """Give this thread, and the threads and processes that it starts, a network of their own."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as before:
        if libc.unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            libc.setns(before.fileno(), _CLONE_NEWNET)
