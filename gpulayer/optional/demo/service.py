"""The demo's HTTP service, and a client that keeps it busy."""

import http.client
import threading
from urllib.parse import urlsplit

REQUEST_SECONDS_MAX = 2.0

SERVER = '''\
"""The demo's service: responds with its replica index and pid."""
import os, random, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/health":
            time.sleep(float(os.environ.get("WORK_SECONDS", 0)) * random.lognormvariate(0, 0.5))
        body = f"replica {os.environ['GPULAYER_REPLICA']} pid {os.getpid()}\\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass

address = (os.environ["HOST"], int(os.environ["PORT"]))
print(f"serving on port {address[1]}", flush=True)
ThreadingHTTPServer(address, Handler).serve_forever()
'''


class Traffic:
    """Sends requests to one URL without retrying, and counts the results."""

    def __init__(self, url: str, requests_per_second: float) -> None:
        self.succeeded = 0
        self.failed = 0
        self._url = url
        self._pause_seconds = 1 / requests_per_second
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traffic", daemon=True)

    def __enter__(self) -> Traffic:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._is_over.set()
        self._thread.join(REQUEST_SECONDS_MAX * 2)

    def _run(self) -> None:
        while not self._is_over.wait(self._pause_seconds):
            if _succeeds(self._url):
                self.succeeded += 1
            else:
                self.failed += 1


def _succeeds(url: str) -> bool:
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=REQUEST_SECONDS_MAX)
    try:
        connection.request("GET", parts.path)
        return connection.getresponse().status == 200
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()
