"""A replica that serves metrics on its last reserved port. They show whether a scrape has brought credentials."""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORTS = [int(port) for port in os.environ["GPULAYER_PORTS"].split(",")]


class Handler(BaseHTTPRequestHandler):
    with_credentials = 0

    def do_GET(self):
        is_scrape = self.path == "/own/metrics" and self.server.server_port == PORTS[-1]
        Handler.with_credentials += is_scrape and ("Authorization" in self.headers or "gpl_" in str(self.headers))
        body = f"scrapes_with_credentials_total {Handler.with_credentials}\n".encode() if is_scrape else b"not metrics"
        self.send_response(500 if self.path == "/fail" else 200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        """Stream two tokens."""
        self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: a\n\ndata: b\n\n")

    def log_message(self, *arguments):
        pass


for port in reversed(PORTS):
    threading.Thread(target=ThreadingHTTPServer((os.environ["HOST"], port), Handler).serve_forever).start()
