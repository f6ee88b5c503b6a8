"""A mirror of llama.cpp's releases on loopback, with archives in the layout of the real ones."""

import hashlib
import shlex
import sys
import tarfile
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

from gpulayer.core.serving.llama_releases import MIRROR_VARIABLE, PINNED_TAG, Release
from gpulayer.runtime.host.software import ARCHITECTURE
from tests.integration.programs import PYTHON
from tests.serving.serve_command import CHATTY

FOR_CPU = Release(PINNED_TAG, ARCHITECTURE)
_SERVER = f"""#!/bin/sh
test -s "${{0%/*}}/libllama.so" || exit 127
[ "$1" = --list-devices ] && exec printf "Available devices:\\n${{DEVICES:-  (none)}}\\n"
[ "$1" = --version ] && exec echo "Vulkan devices: [$GGML_VK_VISIBLE_DEVICES]"
exec {shlex.join([*PYTHON, str(CHATTY)])} "$2" --host "$HOST" --port "$PORT"
"""


def fake_build(directory, server=_SERVER):
    directory.mkdir()
    (directory / "llama-server").write_text(server)
    (directory / "llama-server").chmod(0o755)
    (directory / "libllama.so.0").write_text("library")
    (directory / "libllama.so").symlink_to("libllama.so.0")
    return directory


class Mirror:
    def __init__(self, root):
        self.root = root
        self.requests = requests = []
        self._pins = {}

        class Handler(SimpleHTTPRequestHandler):
            def log_message(self, *_):
                requests.append(self.path)

            def do_GET(self):
                if not self.path.startswith("/moved/"):
                    return super().do_GET()
                self.send_response_only(302)
                self.send_header("Location", self.path.removeprefix("/moved"))
                return self.end_headers()

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=root))
        self.url = f"http://127.0.0.1:{self._server.server_port}/moved"
        self.env = {MIRROR_VARIABLE: self.url}
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def add(self, release, *directories):
        """Pack one directory for each of the release's archives."""
        (self.root / release.tag).mkdir(parents=True, exist_ok=True)
        pins = self._pins[tuple(release)] = []
        for name, directory in zip(release.archives, directories, strict=True):
            path = self.root / release.tag / name
            with tarfile.open(path, "w:gz", compresslevel=1) as tar:
                tar.add(directory, name.removesuffix(".tar.gz") if "cudart" in name else f"llama-{release.tag}")
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            path.with_name(f"{name}.sha256").write_text(f"{digest}  {name}\n")
            pins.append((path.stat().st_size, digest))

    def pinning(self):
        """Return the code that pins these archives instead of the makers'. No setting can do that."""
        return f"from gpulayer.core.serving.llama_releases import PINS; PINS.update({self._pins})"

    def command(self):
        pin = self.pinning()
        return [sys.executable, "-c", f"{pin}; import runpy; runpy.run_module('gpulayer', run_name='__main__')"]

    def close(self):
        self._server.shutdown()
        self._server.server_close()
