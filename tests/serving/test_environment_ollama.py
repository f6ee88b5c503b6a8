"""Real Ollama under a daemon that has no HOME, as under the systemd unit."""

import json
import shutil
from pathlib import Path

import pytest

from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import get
from tests.own_ports import free_port
from tests.serving.replica_env import without_user

# Ollama writes a key to ~/.ollama. The script moves HOME into the sandbox only if the daemon provided one, so the test
# leaves the real home directory alone and Ollama still panics without the variable.
SCRIPT = '[ -d "$HOME" ] && HOME=$PWD; OLLAMA_HOST=$GPULAYER_HOST:$GPULAYER_PORT exec "$0" serve'


@pytest.mark.full
def test_ollama_starts_under_a_daemon_without_home(make_daemon: DaemonMaker) -> None:
    ollama = shutil.which("ollama")
    if ollama is None:
        pytest.skip("ollama is not on PATH")
    daemon = without_user(make_daemon()).start()
    closed_port = f"http://127.0.0.1:{free_port()}"
    offline = {"OLLAMA_NO_CLOUD": "1", "HTTP_PROXY": closed_port, "HTTPS_PROXY": closed_port}
    job = daemon.submit(["sh", "-c", SCRIPT, ollama], env=offline, restart="never")
    replica = daemon.wait_replica(job, lambda replica: replica["state"] in ("ready", "ended"))
    assert replica["state"] == "ready", daemon.output(job)
    assert json.loads(get(replica["endpoint"], "/api/version", seconds=60))["version"]
    assert Path(replica["sandbox"], "work", ".ollama").is_dir()
