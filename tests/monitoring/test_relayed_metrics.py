"""The node's API relays the metrics of a replica, and follows only the redirects that stay at that replica."""

from urllib.parse import urlencode

from gpulayer.api.monitoring.replica_metrics import REDIRECTS_MAX
from tests.integration.programs import python, serve

# /metrics redirects to what the file $LOCATION holds.
SERVER = """
import http.server, os, pathlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/metrics":
            self.send_response(307)
            self.send_header("Location", pathlib.Path(os.environ["LOCATION"]).read_text())
            self.end_headers()
        else:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"tasks_total 3")

http.server.HTTPServer((os.environ["GPULAYER_HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


def test_only_a_redirect_to_the_same_replica_is_followed(daemon, tmp_path):
    location = tmp_path / "location"
    job = daemon.submit(python(SERVER), env={"PROMETHEUS_PATH": "/metrics", "LOCATION": str(location)})
    (other,) = daemon.wait_ready(daemon.submit(serve()))
    (own,) = daemon.wait_ready(job)
    path = "/v1/replica-metrics?" + urlencode({"instance": f"{job}.0.1"})

    def scrape(target):
        location.write_text(target)
        status, body = daemon.request("GET", path)[:2]
        return status, str(body)

    for target in (f"http://{own}/metrics/", "/metrics/", "metrics/?all=1"):
        status, body = scrape(target)
        assert (status, "tasks_total 3" in body) == (200, True), body
    for target in (f"http://{other}/", f"//{other}/", f"https://{own}/metrics/", f"http://{own}@{other}/"):
        status, body = scrape(target)
        assert (status, "has redirected to another address" in body) == (503, True), body
    status, body = scrape("/metrics")
    assert (status, f"more than {REDIRECTS_MAX} times" in body) == (503, True), body
