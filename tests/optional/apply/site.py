"""The files of a small site."""

import json

from tests.integration.programs import PYTHON

ADMIN = """
[policy]
half-life = "1d1h1m"
max-priority = 80

[limits."a.b"]
max_memory = "1500MiB"
max-priority = "unlimited"

[quotas]
alice = 0.5

[notifications.ops]
webhook-secret = "HOOK"
format = "slack"
events = []

[routes.newest]
targets = "chat-v1.5"

[routes."chat-v1.5"]
targets = { site = 9, idle = 1 }
"""
JOBS = f"""
[services.site]
command = {json.dumps([*PYTHON, "serve.py"])}
bundle = "site"
model = "site-model"
public = true
env = {{ WORD = "one" }}

[services.idle]
command = ["sleep", "300"]
model = "idle-model"
min-replicas = 0
max-replicas = 3
stop-grace = "0.25s"
labels = {{ nowhere = "1" }}
check = {{ path = "/health", interval = "90s", headers = {{ A = "b" }} }}
notify = "ops"
user = "alice"

[schedules.nightly]
command = ["true"]
cron = "30 2 * * *"
timezone = "Europe/Berlin"
begin = 2100-01-01
secret = "HOOK"
"""
SERVER = """import http.server as h, os
class H(h.BaseHTTPRequestHandler):
    def do_GET(s): s.send_response(200); s.end_headers(); s.wfile.write(os.environ["WORD"].encode())
h.HTTPServer((os.environ["GPULAYER_HOST"], int(os.environ["PORT"])), H).serve_forever()
"""


def write_site(directory):
    (directory / "site").mkdir()
    (directory / "site" / "serve.py").write_text(SERVER)
