"""During an upgrade, daemons of two releases call each other."""

import json
import subprocess
import sys

from tests.compat.release import LATEST, ROOT, extract
from tests.integration.daemon import SECONDS_MAX

LIST_ROUTES = r"""
import json, re
from gpulayer.api.http.application import OPERATIONS
routes = {}
for each in (each for each in OPERATIONS if each.role == "peer"):
    is_binary = each.method == "POST" and "octet" in each.raw_body
    routes[each.method + " " + re.sub(r"{.*?}", "*", each.path)] = [each.served_by, is_binary]
print(json.dumps(routes))
"""


def routes_in(directory):
    command = [sys.executable, "-c", LIST_ROUTES]
    return json.loads(subprocess.check_output(command, cwd=directory, timeout=SECONDS_MAX))


def test_every_call_of_the_release_keeps_its_path_its_server_and_its_media_type():
    released, current = routes_in(extract(LATEST).directory), routes_in(ROOT)
    assert len(released) > 50
    assert {route: current.get(route) for route in released} == released
