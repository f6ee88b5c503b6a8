"""An HTTP server whose behaviour each request selects by the end of its path. Run as a program, it listens on $PORT.

…/stream?n=3&pause=0.1   server-sent events         …/gate     one event, then another once `gate` is set
…/bytes?n=100            a body of that length      …/hang     no response until the client leaves
…/status?n=500           that status                …/drop     closes without a response
…/raw                    sends the request's body   …/ws       accepts an upgrade and echoes
…/crash                  ends the server            …/upload   reads the body once `gate` is set
anything else            the request, as JSON. Then …/close closes unannounced, and …/linger waits for the client.
"""

import hashlib
import json
import os
import select
import socket
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit


class Replica(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, name, port=0, host="127.0.0.1"):
        super().__init__((host, port), Handler)
        self.name, self.port = name, self.server_address[1]
        self.paths = []
        self.connections = set()
        self.accepted = self.sent_bytes = self.dropped = 0
        self.gate = threading.Event()
        self.status = 200
        self.drops_reused = False
        """Closes a connection when its second request arrives, as if an idle timeout had crossed that request."""

    def start(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def kill(self):
        self.shutdown()
        self.socket.close()
        self.gate.set()
        for connection in list(self.connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.served = 0
        self.server.accepted += 1
        self.server.connections.add(self.connection)
        try:
            super().handle()
        finally:
            self.server.connections.discard(self.connection)

    def log_message(self, *arguments):
        pass

    def respond(self):
        server, url = self.server, urlsplit(self.path)
        action, query = url.path.rpartition("/")[2], dict(parse_qsl(url.query))
        number = int(query.get("n", 3))
        self.served += 1
        if server.drops_reused and self.served > 1:
            server.dropped += 1
            self.close_connection = True
            return
        server.paths.append(self.path)
        if action == "crash":
            self.read_body()
            self.close_connection = True
            server.kill()
            return
        if action == "upload":
            server.gate.wait()
        body = self.read_body() if action != "early" else b""
        match action:
            case "stream" | "gate":
                self.start(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
                for index in range(2 if action == "gate" else number):
                    if index and not self.pause(server.gate if action == "gate" else float(query.get("pause", 0))):
                        return
                    event = f"data: {server.name} {index}\n\n".encode()
                    self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))
                self.wfile.write(b"0\r\n\r\n")
            case "bytes":
                self.start(200, {"Content-Length": number})
                for offset in range(0, number if self.command != "HEAD" else 0, 65536):
                    server.sent_bytes += self.wfile.write(b"x" * min(65536, number - offset))
            case "hang":
                self.pause(threading.Event())
            case "drop" | "raw":
                self.wfile.write(body if action == "raw" else b"")
                self.close_connection = True
            case "ws":
                self.start(101, {"Upgrade": self.headers["Upgrade"], "Connection": self.headers["Connection"]})
                while data := self.rfile.read1(65536):
                    self.wfile.write(data)
                self.close_connection = True
            case _:
                time.sleep(float(query.get("pause", 0)))
                seen = {"replica": server.name, "method": self.command, "path": self.path, "size": len(body)}
                seen |= {"sha256": hashlib.sha256(body).hexdigest(), "headers": self.headers.items()}
                content = json.dumps(seen).encode()
                self.start(number if action == "status" else server.status, {"Content-Length": len(content)})
                self.wfile.write(content if self.command != "HEAD" else b"")
                if action in ("close", "linger"):
                    self.close_connection = action == "close"

    do_GET = do_POST = do_PUT = do_HEAD = do_OPTIONS = do_DELETE = respond

    def start(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()

    def read_body(self):
        if self.headers["Transfer-Encoding"] != "chunked":
            return self.rfile.read(int(self.headers["Content-Length"] or 0))
        parts = []
        while size := int(self.rfile.readline() or b"0", 16):
            parts.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(parts)

    def pause(self, until):
        """Wait for an event or some seconds. Return False if the client left meanwhile."""
        if isinstance(until, float):
            has_left = bool(select.select([self.connection], [], [], until)[0])
        else:
            has_left = False
            while not has_left and not until.is_set():
                has_left = bool(select.select([self.connection], [], [], 0.005)[0])
        self.close_connection |= has_left
        return not has_left


if __name__ == "__main__":
    time.sleep(float(os.environ.get("LOAD_SECONDS", "0")))
    label = os.environ.get("LABEL", "") + os.environ["GPULAYER_REPLICA"]
    Replica(label, int(os.environ["PORT"]), os.environ["HOST"]).serve_forever()
