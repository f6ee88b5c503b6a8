"""Run a real one-node Kubernetes in private network, mount and pid namespaces, and build images for it.

Every process ends with the namespaces' first process. Only the cgroups are shared with the host; close() removes them.
"""

import json
import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.fakes.nvml import built
from tests.hosts import network
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.platforms.tools import REPOSITORY, run

PACKAGES = ("kubernetes-server=1.34", "kubernetes-node=1.34", "kubernetes-client=1.34", "etcd", "coredns")
PROGRAMS = ("containerd", "ctr", "runc", "podman", "busybox", "iptables", "openssl", "curl", "/usr/lib/cni/bridge")
CGROUPS = Path("/sys/fs/cgroup")
GLIBC = ("libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1")


def missing() -> str:
    """Return why Kubernetes cannot run here, or an empty string if it can."""
    absent = [program for program in PROGRAMS if not shutil.which(program)]
    if absent:
        return f"needs {', '.join(absent)}"
    return network.missing() or ("" if os.access(CGROUPS, os.W_OK) else f"needs a writable {CGROUPS}")


class Kubernetes:
    """The node k1, with cluster DNS and kube-proxy. `programs` is the directory with the conda-forge programs."""

    def __init__(self, directory: Path, programs: Path) -> None:
        self.directory = directory
        self._cgroup = f"gpulayer-test-{os.getpid()}"
        self._holder: subprocess.Popen[bytes] | None = None
        self._spawned: list[subprocess.Popen[bytes]] = []
        self._pid = 0
        self._env = {
            "PATH": f"{os.environ['PATH']}:{programs}",
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "KUBECONFIG": str(directory / "kubeconfig"),
        }

    def start(self) -> None:
        """Create the namespaces. Images can be built while the control plane starts."""
        for cgroup in self._cgroups():
            cgroup.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):  # empty in a new cgroup v1
                with suppress(OSError):
                    (cgroup / name).write_text((cgroup.parent / name).read_text())
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._holder = subprocess.Popen(
            [*unshare, Path(__file__).with_name("control_plane.sh"), self._cgroup],
            cwd=self.directory,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout.readline() == b"started\n"
        self._pid = int(Path(f"/proc/{self._holder.pid}/task/{self._holder.pid}/children").read_text())

    def wait_until_ready(self) -> None:
        assert self._holder.stdout.readline() == b"ready\n", self.logs()
        wait_for(lambda: " Ready " in self.kubectl("get", "nodes"), what=self.logs)

    def close(self) -> None:
        if self._holder is not None:
            self._holder.kill()
            for process in (self._holder, *self._spawned):
                process.communicate(timeout=SECONDS_MAX)
        wait_for(self._remove_cgroups, what="a container is still running")
        shutil.rmtree(self.directory / "containerd", ignore_errors=True)
        shutil.rmtree(self.directory / "podman", ignore_errors=True)

    def _cgroups(self) -> list[Path]:
        hierarchies = {path.parent.resolve() for path in CGROUPS.glob("*/cgroup.procs")}
        return [each / self._cgroup for each in ([CGROUPS] if (CGROUPS / "cgroup.procs").exists() else hierarchies)]

    def _remove_cgroups(self) -> bool:
        for cgroup in self._cgroups():
            for directory, _, _ in os.walk(cgroup, topdown=False):
                with suppress(OSError):
                    os.rmdir(directory)
        return not any(cgroup.exists() for cgroup in self._cgroups())

    # Commands

    def inside(self, *command) -> list[str]:
        """Return the command line that runs `command` on the node, with only the cluster's environment."""
        enter = ["nsenter", f"--target={self._pid}", "--net", "--mount", "--pid"]
        return [*enter, "env", "-i", *(f"{name}={value}" for name, value in self._env.items()), *map(str, command)]

    def run(self, *command, **options) -> str:
        return run(*self.inside(*command), **options).stdout

    def spawn(self, *command) -> subprocess.Popen[bytes]:
        """Start a command that runs until the cluster ends."""
        self._spawned.append(subprocess.Popen(self.inside(*command), stdout=subprocess.PIPE))
        return self._spawned[-1]

    def kubectl(self, *arguments, **options) -> str:
        return self.run("kubectl", *arguments, **options)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def apply(self, *objects) -> None:
        self.kubectl("apply", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def logs(self) -> str:
        return run("tail", "-n", "5", *self.directory.glob("*.log"), check=False).stdout

    # What a cloud would provide

    def add_gpus(self, count: int) -> None:
        """Advertise GPUs, as a device plugin does."""
        patch = {"status": {"capacity": {"nvidia.com/gpu": str(count)}}}
        self.kubectl("patch", "node", "k1", "--subresource=status", "--patch", json.dumps(patch))

    def add_volumes(self, count: int) -> None:
        """Create empty PersistentVolumes that belong to root."""
        here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["k1"]}]}
        volumes = []
        for name in (f"volume-{number}" for number in range(count)):
            (self.directory / name).mkdir()
            spec = {
                "capacity": {"storage": "1Ti"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(self.directory / name)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
            }
            volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        self.apply(*volumes)

    def build_base(self) -> None:
        """Build localhost/pause:test from glibc, busybox and the fake driver."""
        self._podman("import", "--change", 'CMD ["/bin/sleep", "1d"]', self._base_archive(), "localhost/pause:test")
        self._load("localhost/pause:test")

    def build_image(self, executable: Path, tag: str) -> None:
        """Build localhost/gpulayer:TAG from the Containerfile, on that base."""
        (context := self.directory / f"context-{tag}").mkdir()
        shutil.copy(executable, context / "gpulayer")
        build = ["--isolation=chroot", "--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024", "--layers=false"]
        build += ["--build-arg=BASE=localhost/pause:test", "--file", REPOSITORY / "deploy/Containerfile"]
        self._podman("build", *build, f"--tag=localhost/gpulayer:{tag}", context)
        self._load(f"localhost/gpulayer:{tag}")

    def _podman(self, *arguments) -> None:
        storage = ["--root", self.directory / "podman", "--runroot", "/run/podman-test", "--storage-driver=vfs"]
        self.run("podman", *storage, "--cgroup-manager=cgroupfs", "--events-backend=none", *arguments)

    def _load(self, image: str) -> None:
        archive = self.directory / "podman/image.tar"
        self._podman("save", "--output", archive, image)
        self.run("ctr", "--namespace=k8s.io", "images", "import", archive)
        archive.unlink()

    def _base_archive(self) -> Path:
        root = self.directory / "podman/base"
        linked = run("ldd", "/bin/sh").stdout
        libraries = Path(re.search(r"=> (\S+)/libc\.so", linked)[1])
        for file in (re.search(r"/\S+/ld-linux\S+", linked)[0], *(libraries / name for name in GLIBC)):
            (root / f".{file}").parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, root / f".{file}")
        # NVIDIA's container runtime mounts the driver's libraries into the default search path.
        (driver := root / "usr/lib" / libraries.name).mkdir(parents=True, exist_ok=True)
        shutil.copy(built(), driver)
        for name, mode in (("bin", 0o755), ("etc", 0o755), ("tmp", 0o1777), ("var/tmp", 0o1777)):
            (root / name).mkdir(parents=True)
            (root / name).chmod(mode)
        shutil.copy(shutil.which("busybox"), root / "bin")
        for applet in set(run("busybox", "--list").stdout.split()) - {"busybox"}:
            (root / "bin" / applet).symlink_to("busybox")
        run("tar", "--create", "--file", root.with_suffix(".tar"), "--directory", root, ".")
        return root.with_suffix(".tar")
