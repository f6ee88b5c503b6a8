"""Wheels that stand in for JupyterLab, so that the gate needs no package index."""

import zipfile

from gpulayer.core.serving.environments import JUPYTERLAB, packages_of
from tests.serving.serve_command import offline_index

# It answers every request with the digest of its token, and holds a WebSocket open.
SERVER = """
import hashlib, http.server, os, sys
options = dict(word.partition("=")[::2] for word in sys.argv)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.headers["Upgrade"]:
            self.wfile.write(b"HTTP/1.1 101 OK\\r\\nConnection: Upgrade\\r\\nUpgrade: websocket\\r\\n\\r\\n")
            self.rfile.read()
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(hashlib.sha256(open(os.environ["JUPYTER_TOKEN_FILE"], "rb").read()).hexdigest().encode())

address = options["--ServerApp.ip"], int(options["--ServerApp.port"])
http.server.ThreadingHTTPServer(address, Handler).serve_forever()
"""


def stand_in_index(directory):
    """Write the wheels, and return the variables with which a daemon installs them."""
    for package in packages_of(JUPYTERLAB):
        name, version = package.split("==")
        info = f"{name}-{version}.dist-info"
        with zipfile.ZipFile(directory / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", SERVER)
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
    return offline_index(directory)
