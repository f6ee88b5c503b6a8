"""A container gets its secrets, and neither gpulayer nor the engine writes them to a disk."""

import os
import re
import signal
import stat
from pathlib import Path

import pytest

from tests.integration.daemon import read, wait_for
from tests.integration.leaks import FINGERPRINT, command_lines, files_below, fingerprint, holding

pytestmark = pytest.mark.full


@pytest.fixture
def token(node):
    """Set the secret TOKEN to several lines with shell syntax, and return the value."""
    value = f"{os.urandom(16).hex()} 'é' \"$HOME\" `id` \\\n second line\r\n\n"
    node.client().set_secret("TOKEN", value)
    return value


def on_disk(node, token):
    return holding(token[:32], files_below(node.home) | files_below(node.engine.home) | command_lines())


def in_memory(token):
    return [path for path in Path("/dev/shm").glob("gpulayer-*/*") if token[:32].encode() in read(path)]


def run(node, image, *arguments):
    return node.cli("submit", "--image", image, "--secret", "TOKEN", *arguments)


def test_every_command_gets_a_secret_that_is_on_no_disk(node, image, token):
    expected = fingerprint(token)
    job = node.submit(
        ["sh", "-c", f"{FINGERPRINT}; exec sleep 1000"],
        image=image,
        port=False,
        secrets=["TOKEN"],
        setup=FINGERPRINT,
        pre_stop=FINGERPRINT,
        check={"command": f'test "$({FINGERPRINT})" = {expected}'},
    )
    node.wait_ready(job)
    assert node.cli("job", "exec", job, "--", "sh", "-c", FINGERPRINT).stdout.strip() == expected
    assert on_disk(node, token) == []
    assert {stat.S_IMODE(path.parent.stat().st_mode) for path in in_memory(token)} == {0o700}
    assert node.cli("job", "hold", job).returncode == 0
    assert node.cli("job", "exec", job, "--", "sh", "-c", FINGERPRINT).stdout.strip() == expected
    node.cancel(job)
    node.wait_ended(job)
    assert node.output(job).count(expected) == 3
    wait_for(lambda: not in_memory(token))
    assert on_disk(node, token) == []


def test_the_entry_point_and_exit_codes_are_as_without_secrets(node, publish, token):
    line = "echo $PWD $0 ${TOKEN:+set}; exit 7"
    greeter = publish("greeter:1", f'ENTRYPOINT ["sh", "-c", "{line}"]', 'CMD ["world"]', "WORKDIR /www", "USER 1234")
    for arguments, word in (((), "world"), (("--", "--loud"), "--loud")):
        done = run(node, greeter, *arguments)
        assert (done.returncode, done.stdout) == (7, f"/www {word} set\n"), done.stderr


def test_a_stop_signals_the_command_itself(node, image, token):
    job = node.batch(["sleep", "1000"], image=image, secrets=["TOKEN"])
    pid = node.wait_replica(job, lambda replica: replica["pid"])["pid"]
    assert read(f"/proc/{pid}/cmdline") == b"sleep\x001000\0"
    node.cancel(job)
    assert node.wait_ended(job)["replicas"][0]["last_exit"]["signal"] == signal.SIGTERM


def test_a_missing_program_or_shell_is_a_bad_command(node, image, token):
    def failure(argv, image):
        reason = node.wait_ended(node.batch(argv, image=image, secrets=["TOKEN"]))["reason"]
        assert reason["code"] == "bad_command"
        return reason["text"]

    assert re.search("cannot execute the command .* nope: not found", failure(["nope"], image))
    assert "has no command" in failure([], image)
    bare = node.engine.build("localhost/bare:1", without=["sh"])
    assert "the image's /bin/sh" in failure(["true"], bare)
    assert on_disk(node, token) == []


def test_a_restarted_daemon_keeps_the_secrets_of_live_containers_only(node, image, token):
    kept, lost = (node.batch(["sleep", "1000"], image=image, secrets=["TOKEN"]) for _ in range(2))
    _, pid = (node.wait_replica(job, lambda replica: replica["pid"])["pid"] for job in (kept, lost))
    assert len(in_memory(token)) == 2
    node.kill9()
    os.kill(pid, signal.SIGKILL)
    node.start().wait_ended(lost)
    wait_for(lambda: len(in_memory(token)) == 1)
    assert node.cli("job", "exec", kept, "--", "sh", "-c", FINGERPRINT).stdout.strip() == fingerprint(token)


def test_a_variable_that_contains_a_secret_is_on_no_disk(node, image, token):
    script = f'TOKEN="$URL"; {FINGERPRINT}; exec sleep 1000'
    job = node.batch(["sh", "-c", script], image=image, secrets=["TOKEN"], env={"URL": "db://${TOKEN}@host"})
    wait_for(lambda: fingerprint(f"db://{token}@host") in node.output(job))
    assert on_disk(node, token) == []
    node.cancel(job)
