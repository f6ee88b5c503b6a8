"""A request that an older daemon does not know gets an error with both versions."""

import subprocess
import sys

import pytest
import trio

import gpulayer as gl
from tests.integration.daemon import GPULAYER


@pytest.mark.parametrize("version", ["0.9.0"])
def test_a_new_path_or_key_names_both_versions(release, make_daemon):
    daemon = release.start(make_daemon())
    daemon.command = list(GPULAYER)  # for the commands
    both = f"the daemon runs gpulayer {release.version} and this client {gl.__version__}"
    daemon.submit(["sleep", "600"], name="web", port=False)

    assert both in daemon.cli("job", "promote", "web").stderr
    assert both in daemon.cli("job", "update", "web", "--canary", "1", "--env", "A=1").stderr
    assert both not in daemon.cli("job", "status", "nope").stderr

    async def promote():
        job = await gl.aio.connect(data_dir=daemon.data_dir).job("web")
        await job.promote()

    with pytest.raises(gl.NotFound) as refused:
        trio.run(promote)
    assert both in refused.value.hint


@pytest.mark.parametrize("version", ["0.5.0"])
def test_a_response_without_a_key_names_both_versions(release, make_daemon):
    daemon = release.start(make_daemon())
    daemon.command = list(GPULAYER)
    daemon.submit(["sleep", "600"], name="web", port=False)

    # The command itself misses a key in the first response, and the Python client misses one in the second.
    for arguments, key in [(["job", "list"], "warning_codes"), (["job", "prune", "--dry-run"], "details")]:
        done = daemon.cli(*arguments)
        assert done.returncode == 1
        assert done.stderr.splitlines() == [
            f"gpulayer: the daemon's response has no key '{key}'; the request may still have taken effect",
            f"hint: the daemon runs gpulayer 0.5.0 and this client {gl.__version__}, so it may need an upgrade",
        ]


def test_a_missing_key_is_not_blamed_on_a_current_daemon(make_daemon):
    daemon = make_daemon().start()
    source = (
        "import sys; from gpulayer.cli.connection import Connection; from gpulayer.cli.errors import guarded;"
        "guarded([], lambda: Connection(data_dir=sys.argv[1]).client().status()['typo'])"
    )
    done = subprocess.run([sys.executable, "-c", source, daemon.data_dir], capture_output=True, text=True, timeout=60)
    assert done.stderr.splitlines()[-1] == "KeyError: 'typo'"
