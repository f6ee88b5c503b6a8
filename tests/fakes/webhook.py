"""A receiver of webhooks on loopback."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Receiver:
    """Responds with `status`, or not at all while that is None."""

    def __init__(self, status=200):
        self.status, self.tried, self.accepted = status, [], []
        self._closed = threading.Event()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                request, status = (
                    (dict(self.headers), self.rfile.read(int(self.headers["Content-Length"]))),
                    receiver.status,
                )
                receiver.tried.append(request)
                if status is None:
                    receiver._closed.wait()
                    return
                receiver.accepted += [request] if status == 200 else []
                self.send_response(status)
                self.send_header("Location", "/elsewhere")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *arguments):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}/hook/s3cr3t"
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def events(self, kind=None):
        found = (event for _, body in self.accepted for event in json.loads(body)["events"])
        return [event for event in found if kind in (None, event["kind"])]

    def close(self):
        self._closed.set()
        self._server.shutdown()
        self._server.server_close()
