"""A health check's response reaches only those who may read the job's specification, and no log or event."""

import json
import sys

import gpulayer as gl
from tests.integration.leaks import files_below, holding

MARK = "half-of-the-secret"
# JSON escapes the quote, so the response does not contain the secret as it is.
ECHO = """
import http.server, json, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500)
        self.end_headers()
        self.wfile.write(json.dumps({"key": self.headers["X-Key"]}).encode())

http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


def test_a_response_that_echoes_a_secret_is_hidden_from_the_role_read(make_daemon):
    daemon = make_daemon().start("--log-level", "debug")
    daemon.call("POST", "/v1/secrets/KEY", {"value": f'a"{MARK}'})
    check = {"path": "/health", "headers": ["X-Key: ${KEY}"]}
    job = daemon.submit([sys.executable, "-c", ECHO], secrets=["KEY"], check=check)
    replica = daemon.wait_replica(job, lambda replica: MARK in str(replica["check"]))
    assert MARK in replica["reason"]["text"]

    def status_for(role):
        token = daemon.call("POST", "/v1/tokens", {"role": role, "user": f"a-{role}"})["token"]
        return json.dumps(gl.connect(daemon.url, token=token).job(job).status())

    assert MARK in status_for("submit")
    for role in ("read", "user"):
        assert "HTTP 500" in status_for(role)
        assert MARK not in status_for(role)

    for path in ("jobs", "status", "overview", "nodes", "nodes/n1", f"jobs/{job}/explain", f"jobs/{job}/events"):
        assert MARK not in json.dumps(daemon.call("GET", f"/v1/{path}"))
    daemon.cancel(job)
    daemon.wait_ended(job)
    assert MARK not in json.dumps(daemon.log_lines(job))
    assert not holding(MARK, files_below(daemon.home))
