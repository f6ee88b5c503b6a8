"""A stand-in for `vllm serve`. GET /v1/start describes its start, and a chat repeats the conversation."""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(json.dumps({"arguments": sys.argv[1:], "files": sorted(os.listdir(sys.argv[2]))}))

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        pieces = [f"{each['content']}|" for each in request["messages"]]
        events = [json.dumps({"choices": [{"delta": {"content": each}}]}) for each in pieces]
        self.respond("".join(f"data: {each}\n\n" for each in [*events, '{"choices": []}', "[DONE]"]))

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


host, port = (sys.argv[sys.argv.index(option) + 1] for option in ("--host", "--port"))
ThreadingHTTPServer((host, int(port)), Handler).serve_forever()
