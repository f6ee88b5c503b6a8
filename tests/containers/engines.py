"""Provide a real podman or Docker with private storage, a real registry on loopback, and images made from busybox."""

import hashlib
import io
import json
import math
import os
import shutil
import signal
import socket
import socketserver
import subprocess
import tarfile
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from tests.integration.daemon import SECONDS_MAX, read, wait_for
from tests.own_ports import free_port
from tests.root import require_root

# The wrapper records its arguments, and fails or hangs for the subcommands that a test has named.
WRAPPER = """#!/bin/sh
echo "$*" >>{home}/calls
test -e "{home}/hang-$1" && exec sleep 1000
test -e "{home}/fail-$1" && cat "{home}/fail-$1" >&2 && exit 125
export CONTAINERS_CONF={home}/containers.conf CONTAINERS_STORAGE_CONF={home}/storage.conf
export CONTAINERS_REGISTRIES_CONF={home}/registries.conf REGISTRY_AUTH_FILE={home}/auth.json
export HOME={home} XDG_RUNTIME_DIR={home} DOCKER_CONFIG={home}/config DOCKER_HOST=unix://{home}/api.sock
exec {program} "$@"
"""
# runc and cgroupfs also work without systemd, and on the hybrid cgroup layout.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "{home}/tmp"
[network]
network_config_dir = "{home}/net"
"""
SERVE = ["sh", "-c", 'exec httpd -f -p "$HOST:$PORT" -h /www']


def require(*programs):
    require_root()
    if missing := [name for name in programs if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")


def root_filesystem(files, without=()):
    """Return a tar archive of busybox and `files`, which maps paths to their content."""
    busybox = shutil.which("busybox")
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in {"bin/busybox": read(busybox), **files}.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for applet in set(applets) - {"busybox", *without}:
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return archive.getvalue()


class Engine:
    """One host's engine."""

    def __init__(self, home, kind="podman", *, storage=None, as_user=(), program=None, settings=None):
        """`program` replaces the installed client, and `settings` are added to dockerd's."""
        require("runc", "busybox", *(["podman"] if kind == "podman" else ["docker", "dockerd", "containerd"]))
        if kind == "docker" and os.path.exists("/sys/class/net/docker0"):
            pytest.skip("a second dockerd would remove the bridge of this machine's Docker")
        self.home, self.kind, self.path, self._as_user = home, kind, home / kind, as_user
        home.mkdir(parents=True, exist_ok=True)
        self._storage = storage or home / "images"
        (home / "containers.conf").write_text(CONTAINERS_CONF.format(home=home))
        (home / "storage.conf").write_text(
            f'[storage]\ndriver = "overlay"\ngraphroot = "{self._storage}"\nrunroot = "{home}/run"\n'
        )
        (home / "registries.conf").write_text('[[registry]]\nlocation = "127.0.0.1"\ninsecure = true\n')
        (home / "auth.json").write_text("{}")
        self.path.write_text(WRAPPER.format(home=home, program=program or shutil.which(kind)))
        self.path.chmod(0o755)
        self.dockerd, self._settings = None, settings or {}
        if kind == "docker":
            self.start_dockerd()

    def start_dockerd(self):
        """Start a dockerd that leaves the machine's network and firewall alone."""
        paths = {"data-root": self._storage, "exec-root": self.home / "run", "pidfile": self.home / "pid"}
        config = {
            **{key: str(path) for key, path in paths.items()},
            **{"iptables": False, "ip-forward": False, "ip-masq": False, "bridge": "none"},
            "hosts": [f"unix://{self.home}/api.sock"],
            "deprecated-key-path": str(self.home / "key.json"),
            "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 1024, "Hard": 1024}},
            "containerd-namespace": (self.home.parent.name + self.home.name).replace("_", "x"),
            **self._settings,
        }
        (self.home / "daemon.json").write_text(json.dumps(config))
        with open(self.home / "dockerd.log", "ab") as log:
            self.dockerd = subprocess.Popen(
                ["dockerd", "--config-file", self.home / "daemon.json"], stderr=log, stdout=log
            )
        wait_for(
            lambda: not subprocess.run([self.path, "ps"], capture_output=True).returncode, what=lambda: read(log.name)
        )

    @property
    def env(self):
        """The variables that make a daemon use this engine."""
        return {"GPULAYER_CONTAINER_ENGINE": str(self.path)}

    def call(self, *arguments, stdin=b""):
        done = subprocess.run(
            [*self._as_user, self.path, *arguments], cwd="/", input=stdin, capture_output=True, timeout=SECONDS_MAX
        )
        assert done.returncode == 0, f"{self.kind} {arguments}: {done.stderr.decode()}"
        return done.stdout.decode().strip()

    def build(self, name, *changes, version="1", files=None, without=(), arch=None):
        """Create an image that has its version in /www/index.html. `changes` are lines of a Containerfile."""
        content = root_filesystem({"www/index.html": version.encode(), **(files or {})}, without)
        options = [*(f"--change={each}" for each in changes), *([f"--arch={arch}"] if arch else [])]
        self.call("import", *options, "-", name, stdin=content)
        return name

    def containers(self):
        return self.call("ps", "--all", "--format={{.Names}}").split()

    def calls(self):
        return (self.home / "calls").read_text().splitlines()

    def hang(self, *subcommands):
        for each in subcommands:
            (self.home / f"hang-{each}").touch()

    def fail(self, subcommand, message):
        (self.home / f"fail-{subcommand}").write_text(message + "\n")

    def repair(self):
        for path in (*self.home.glob("hang-*"), *self.home.glob("fail-*")):
            path.unlink()

    def end(self):
        self.repair()
        try:
            for name in self.containers():
                subprocess.run([*self._as_user, self.path, "kill", name], capture_output=True)
                subprocess.run([*self._as_user, self.path, "rm", "--force", name], capture_output=True)
        finally:
            if pause := read(f"{self.home}/tmp/pause.pid"):  # keeps the namespaces of rootless podman
                os.kill(int(pause), signal.SIGKILL)
            if self.dockerd is not None:
                self.dockerd.terminate()
                self.dockerd.wait(SECONDS_MAX)
            mounted = [line.split()[4] for line in read("/proc/self/mountinfo").decode().splitlines()]
            for path in reversed(mounted):
                if path.startswith((f"{self.home}/", f"{self._storage}/")):
                    subprocess.run(["umount", "--lazy", path], check=False)


class Registry:
    """With `password`, only the user `reader` may use it."""

    def __init__(self, home, *, password=None):
        require("docker-registry", *(["htpasswd"] if password else []))
        home.mkdir(parents=True)
        self.address, self._password = f"127.0.0.1:{free_port()}", password
        config = {
            "version": 0.1,
            "storage": {"filesystem": {"rootdirectory": str(home / "blobs")}},
            "http": {"addr": self.address},
        }
        if password:
            subprocess.run(["htpasswd", "-Bbc", home / "users", "reader", password], check=True, capture_output=True)
            config["auth"] = {"htpasswd": {"realm": "tests", "path": str(home / "users")}}
        (home / "config.yml").write_text(json.dumps(config))
        self.process = subprocess.Popen(
            ["docker-registry", "serve", home / "config.yml"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        wait_for(self._is_listening)

    def _is_listening(self):
        with suppress(OSError), socket.create_connection(("127.0.0.1", int(self.address.rpartition(":")[2]))):
            return True
        return False

    def publish(self, builder, name, *changes, **content):
        """Build an image with `builder`, push it, and return its reference."""
        reference = builder.build(f"{self.address}/{name}", *changes, **content)
        credentials = [f"--creds=reader:{self._password}"] if self._password else []
        builder.call("push", "--quiet", "--tls-verify=false", *credentials, reference)
        return reference

    def digest(self, reference):
        name, _, tag = reference.partition("/")[2].partition(":")
        accepted = "application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"
        manifest = get(f"{self.address}/v2/{name}/manifests/{tag}", Accept=accepted)
        return f"{self.address}/{name}@sha256:{hashlib.sha256(manifest.encode()).hexdigest()}"

    def end(self):
        self.process.kill()
        self.process.wait()


def get(address, **headers):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(f"http://{address}", headers=headers), timeout=SECONDS_MAX) as response:
        return response.read().decode()


@contextmanager
def stalling_relay(address, *, after_bytes):
    """Yield an address that relays to `address`, and a function that lets long responses continue."""
    resumed = threading.Event()

    def copy(source, sink, limit):
        with suppress(OSError):
            while data := source.recv(16384):
                sink.sendall(data)
                if (limit := limit - len(data)) < 0:
                    resumed.wait()
                time.sleep(0.002)  # Docker reports progress at most ten times a second
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2]))) as upstream:
                threading.Thread(target=copy, args=(self.request, upstream, math.inf), daemon=True).start()
                copy(upstream, self.request, after_bytes)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", resumed.set
        finally:
            resumed.set()
            server.shutdown()
