"""A mirror of conda-forge on loopback that needs a password, with tiny packages in place of llama.cpp's."""

import base64
import hashlib
import io
import json
import shlex
import tarfile
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.cache import CACHE
from tests.integration.programs import PYTHON
from tests.serving.serve_command import CHATTY, offline_index

PASSWORD = "hunter2"
_AUTHORIZATION = "Basic " + base64.b64encode(f"me:{PASSWORD}".encode()).decode()
_SERVER = f"""#!/bin/sh
[ "$1" = --list-devices ] && exec echo "  CUDA0: a GPU"
exec {shlex.join([*PYTHON, str(CHATTY)])} "$2" --host "$HOST" --port "$PORT"
"""


def offline_installer():
    """Return the variables with which a node installs the real py-rattler without a network."""
    if not list((CACHE / "conda-installer").glob("py_rattler-*.whl")):
        pytest.skip("needs the wheel of py-rattler; `.ci/run` downloads it")
    return offline_index(CACHE / "conda-installer")


class CondaMirror:
    def __init__(self, root):
        self._channel = root / "conda-forge"
        self._packages = {}
        self.requests = requests = []
        self.is_open = is_open = threading.Event()
        """A request for a package waits for this."""
        is_open.set()

        class Handler(SimpleHTTPRequestHandler):
            def log_message(self, *_):
                pass

            def send_head(self):
                requests.append(self.path)
                if self.headers["Authorization"] != _AUTHORIZATION:
                    return self.send_error(401)
                if self.path.endswith(".tar.bz2"):
                    is_open.wait(60)
                if self.path.startswith("http://"):  # it is asked as a proxy
                    self.path = "/" + self.path.split("/", 3)[3]
                return super().send_head()

        for platform in ("noarch", "linux-64"):
            (self._channel / platform).mkdir(parents=True)
            (self._channel / platform / "repodata.json").write_text('{"packages": {}}')
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=root))
        self.address = f"127.0.0.1:{self._server.server_port}"
        self.url = f"http://me:{PASSWORD}@{self.address}"
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def add(self, number, cuda, glibc="2.17", error=""):
        """Publish a build of llama.cpp, for a CPU if `cuda` is empty. With `error`, it fails to start."""
        server = _SERVER.replace("\nexec ", f"\necho {shlex.quote(error)}; exit 1\nexec ") if error else _SERVER
        build = f"cuda{cuda.replace('.', '')}_0" if cuda else "cpu_0"
        needs = [f"__glibc >={glibc}"]
        if cuda:
            needs += ["__cuda", f"cuda-version {cuda}.*"]
            self._publish("cuda-version", cuda, "0", [], {})
        self._publish("llama.cpp", str(number), build, needs, {"bin/llama-server": server})

    def _publish(self, name, version, build, depends, files):
        index = {"name": name, "version": version, "build": build, "build_number": 0, "depends": depends}
        index["subdir"] = "linux-64"
        paths = {"paths_version": 1, "paths": [{"_path": each, "path_type": "hardlink"} for each in files]}
        files = files | {"info/index.json": json.dumps(index), "info/paths.json": json.dumps(paths)}
        archive = self._channel / f"linux-64/{name}-{version}-{build}.tar.bz2"
        with tarfile.open(archive, "w:bz2") as tar:
            for path, text in files.items():
                member = tarfile.TarInfo(path)
                member.size = len(text)
                member.mode = 0o755
                tar.addfile(member, io.BytesIO(text.encode()))
        content = archive.read_bytes()
        self._packages[archive.name] = index | {"size": len(content), "sha256": hashlib.sha256(content).hexdigest()}
        (self._channel / "linux-64/repodata.json").write_text(json.dumps({"packages": self._packages}))

    def close(self):
        self.is_open.set()
        self._server.shutdown()
        self._server.server_close()
