"""The gate's container tests: real podman with a local image, which needs no registry and no new runc."""

import os
from contextlib import closing

import pytest

from tests.containers.account_host import start_host
from tests.containers.engines import SERVE, get
from tests.containers.stopping import stopped
from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.leaks import FINGERPRINT, command_lines, files_below, fingerprint, holding
from tests.integration.terminals import Screen

pytestmark = pytest.mark.root

IMAGE = "localhost/box:1"


@pytest.fixture(scope="module")
def host(shared_site):
    engine = shared_site.engine()
    engine.build(IMAGE)
    return start_host(shared_site, engine)


def test_a_container_runs_as_its_owner_with_a_secret_that_is_on_no_disk(host):
    value, daemon = os.urandom(16).hex(), host.daemon
    host.alice.client().set_secret("TOKEN", value)
    output = host.alice.run(f"cat /www/index.html; echo; id -u; {FINGERPRINT}", image=IMAGE, secrets=["TOKEN"])
    assert output == ["1", str(host.ids.uid), fingerprint(value)]
    assert holding(value, files_below(daemon.home) | files_below(daemon.engine.home) | command_lines()) == []


def test_a_container_reads_its_owners_weights(host, tmp_path):
    (tmp_path / "part").write_text("heavy")
    script = 'cd $GPULAYER_WEIGHTS; cat part; touch new 2>/dev/null || echo " only"'
    done = host.alice.cli("submit", "--image", IMAGE, "--weights", str(tmp_path), "--", "sh", "-c", script)
    assert done.stdout == "heavy only\n", done.stderr


def test_the_child_of_a_wrapper_script_saves_and_reads_its_deadline(host):
    """The wrapper died at once, and the kernel then killed the whole container."""
    assert "saved" in stopped(host.daemon, IMAGE, 'sh -c "$SAVER"; true', stop_grace_seconds=600)[1]
    for spec in ({"image": IMAGE}, {}):
        script = "echo $GPULAYER_DEADLINE; cat $GPULAYER_DEADLINE_FILE; ! touch $GPULAYER_DEADLINE_FILE 2>/dev/null"
        first, second = host.alice.run(script, timeout_seconds=3600, **spec)
        assert int(first) == int(second)


@pytest.mark.parametrize("image", [("--image", IMAGE), ()], ids=["container", "host"])
def test_a_user_gets_a_terminal_under_their_account(host, image):
    env = host.daemon.env | {"GPULAYER_URL": host.alice.url, "GPULAYER_TOKEN": host.alice.token}
    options = ("-it", *image, "--name", "shell", "--env", "PS1=ready>", "--stop-grace", "10m")
    with closing(Screen([*GPULAYER, "submit", *options, "--", "sh"], env)) as screen:
        screen.expect("ready>")
        screen.type("until stty size | grep '30 '; do sleep 0.1; done; id -u > $(tty)\n")
        screen.expect(f"30 100\r\n{host.ids.uid}")
        host.alice.cli("job", "cancel", "shell")
        assert screen.exit_code() == 129


def test_a_service_in_a_container_is_served_entered_and_removed(host):
    daemon = host.daemon
    (endpoint,) = daemon.wait_ready(job := daemon.submit(SERVE, image=IMAGE))
    assert get(endpoint) == "1"
    assert daemon.client().job(job).exec(["cat", "/www/index.html"]).stdout == b"1"
    daemon.cancel(job)
    daemon.wait_nothing_left()
    wait_for(lambda: not daemon.engine.containers(), what=daemon.engine.containers)


def test_an_entry_point_gets_a_models_name_and_the_address(host):
    """The command line that vLLM's image documents."""
    serve = b'#!/bin/sh\necho "$@"\nexec httpd -f -p "${3#*=}:$5" -h /www\n'
    image = host.daemon.engine.build("localhost/server:1", 'ENTRYPOINT ["/serve"]', files={"serve": serve})
    arguments = ["Qwen/Qwen3-8B", "$PORTS", "--host=$HOST", "--port", "${PORT}"]
    (endpoint,) = host.daemon.wait_ready(job := host.daemon.submit(arguments, image=image))
    address, port = endpoint.split(":")
    assert host.daemon.output(job) == [f"Qwen/Qwen3-8B $PORTS --host={address} --port {port}"]
    host.daemon.cancel(job)
    host.daemon.wait_nothing_left()
