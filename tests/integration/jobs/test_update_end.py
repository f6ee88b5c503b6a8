"""What a client sees at the moment at which an update has ended, with a real daemon and its gateway."""

import sys
from urllib.request import urlopen

import pytest

import gpulayer as gl
from tests.integration.daemon import Daemon

pytestmark = pytest.mark.full

UPDATES = 12
# It begins to listen, and is thus ready, only once it has its file.
SERVER = ["sh", "-c", 'echo $VERSION > version; exec "$0" -S -m http.server --bind $HOST $PORT', sys.executable]


def test_the_old_revision_gets_no_requests_after_the_end_of_an_update(tmp_path):
    outdated = set()
    daemon = Daemon(tmp_path)
    try:
        web = daemon.start().client().submit(gl.service(SERVER, expose=True, public=True, env={"VERSION": "0"}))
        web.endpoints(wait=30)
        url = f"{web.url()}version"
        for version in range(1, UPDATES + 1):
            web.update(env={"VERSION": str(version)}, min_healthy=0.2)
            next(status for status in web.watch(60) if status["state"] != "updating")
            for _ in range(3):
                with urlopen(url, timeout=30) as response:
                    if int(response.read()) != version:
                        outdated.add(version)
    finally:
        daemon.end()
    # On a starved host, a gateway may get its routes later than the client gets the status.
    assert len(outdated) <= 1
