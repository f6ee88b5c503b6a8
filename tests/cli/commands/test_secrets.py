"""Test the commands and the Python methods for secrets, and who may use them, against one daemon."""

import json
import os
import pty
import subprocess

import pytest
import trio

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.leaks import FINGERPRINT, files_below, fingerprint, holding

MISTAKE = "hf_HunterTwo"


def delivered(daemon, name):
    job = daemon.batch(["sh", "-c", FINGERPRINT], secrets=[f"{name}=TOKEN"])
    daemon.wait_ended(job)
    return daemon.output(job)[0]


def connected(daemon, role, **more):
    token = daemon.call("POST", "/v1/tokens", {"role": role, **more})["token"]
    port = json.loads((daemon.data_dir / "api.json").read_text())["port"]
    return gl.connect(f"http://127.0.0.1:{port}", token=token)


@pytest.mark.parametrize(
    ("content", "value", "remark"),
    [
        (b"tok\n", "tok", ""),
        (b"\xef\xbb\xbft\xc3\xb6k\r\n  \r\n", "tök", ""),
        (b"-----BEGIN\r\nkey\r\n", "-----BEGIN\nkey\n", "2 lines"),
        (b"tok \n", "tok ", "whitespace"),
        (b"export filed=tok\n", "export filed=tok", "env file"),
        (b'"tok"', '"tok"', "quotes"),
    ],
)
@pytest.mark.full
def test_a_value_is_read_from_a_file(daemon, tmp_path, content, value, remark):
    (tmp_path / "value").write_bytes(content)
    done = daemon.cli("secret", "set", "filed", "--file", str(tmp_path / "value"))
    assert (done.returncode, "note:" in done.stderr, remark in done.stderr) == (0, bool(remark), True), done.stderr
    assert delivered(daemon, "filed") == fingerprint(value)


def test_a_terminal_gets_a_hidden_prompt(daemon):
    ours, theirs = pty.openpty()
    words = [*daemon.command, "secret", "set", "typed", "--data-dir", str(daemon.data_dir)]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with subprocess.Popen(words, env=daemon.env, start_new_session=True, **streams) as command:
        os.close(theirs)
        shown = b""
        while b"not shown" not in shown:
            shown += os.read(ours, 4096)
        os.write(ours, b"hunter2\n")
        while b"version" not in shown:
            shown += os.read(ours, 4096)
    os.close(ours)
    assert (command.returncode, b"hunter2" in shown) == (0, False)
    assert delivered(daemon, "typed") == fingerprint("hunter2")


@pytest.mark.parametrize(
    "words",
    [
        ("secret", "set", f"A={MISTAKE}"),
        ("secret", "set", "A", MISTAKE),
        ("secret", "set", "A", f"--value={MISTAKE}"),
        ("secret", "set", "A", f"-{MISTAKE}"),
        ("secret", "set", "A", "--file", MISTAKE),
        ("secret", "set", "A"),
        ("submit", "--detach", "--secret", f"A={MISTAKE}", "--", "true"),
        ("job", "update", "web", "--secret", f"A={MISTAKE}"),
    ],
)
def test_a_value_in_an_argument_is_refused_and_not_echoed(daemon, words):
    done = daemon.cli(*words)
    assert (done.returncode, MISTAKE in done.stdout + done.stderr) == (2, False), done.stderr


@pytest.mark.parametrize("body", ["%s", '"%s"', '{"%s": 1}', '{"value": ["%s"]}', '{"value": "%s\\ud800"}'])
def test_an_invalid_body_is_not_quoted(daemon, body):
    status, response = daemon.request("POST", "/v1/secrets/A", (body % MISTAKE).encode())
    assert (status, MISTAKE.encode() in response) == (400, False)


def test_an_unknown_secret_is_refused_before_it_is_logged(daemon):
    for more in (["--detach"], ["--dry-run"]):
        done = daemon.cli("submit", *more, "--secret", f"{MISTAKE}=A", "--", "true")
        assert (done.returncode, "has no secret" in done.stderr) == (4, True), done.stderr
    assert holding(MISTAKE, files_below(daemon.data_dir)) == []


def test_submit_suggests_a_secret_and_a_local_run_refuses_one(daemon):
    done = daemon.cli("submit", "--env", f"HF_TOKEN={MISTAKE}", "--env", "MAX_TOKENS=1", "--dry-run", "--", "true")
    assert "--secret HF_TOKEN" in done.stderr
    assert MISTAKE not in done.stderr
    assert "MAX_TOKENS" not in done.stderr
    local = daemon.cli("submit", "--target", "local", "--secret", "hf=HF_TOKEN", "--", "true")
    assert (local.returncode, "--env HF_TOKEN" in local.stderr) == (125, True)


@pytest.mark.full
def test_an_update_adds_and_removes_single_secrets(daemon):
    client = daemon.client()
    for name in "AB":
        client.set_secret(name, "value")
    job = client.submit(gl.service(["sleep", "1000"], name="moving", port=False, env={"A": "clear"}, secrets="B"))
    daemon.wait_ready(job.id)

    def update(*words):
        return daemon.cli("job", "update", "moving", "--min-healthy", "0s", *words)

    assert "unset env.A" in update("--secret", "A").stderr
    assert update("--secret", "unknown").returncode == 4
    assert update("--unset", "secret.unknown").returncode == 2
    assert update("--secret", "A", "--unset", "env.A").returncode == 0
    assert job.spec()["secrets"] == ["A", "B"]
    refused = daemon.cli("secret", "remove", "B")
    assert (refused.returncode, "--unset secret.B" in refused.stderr) == (5, True)
    done = update("--unset", "secret.B", "--env", "MY_API_KEY=1")
    assert (done.returncode, "--secret MY_API_KEY" in done.stderr, job.spec()["secrets"]) == (0, True, ["A"])
    wait_for(lambda: daemon.cli("secret", "remove", "B", "--json").returncode == 0)
    assert "--renew" in daemon.cli("secret", "set", "A", stdin="next").stderr
    assert "moving (version 1)" in daemon.cli("secret", "list").stdout
    assert "changed: secrets.A" in update("--renew").stderr
    assert job.history()[0]["changed"] == ["secrets.A"]
    assert "changed: secrets.A" in daemon.cli("job", "rollback", "moving", "--min-healthy", "0s").stderr


@pytest.mark.full
def test_a_failing_check_does_not_show_a_secret(daemon):
    daemon.client().set_secret("checked", "s3cret-of-check")
    check = {"command": 'echo "sent $TOKEN"; false'}
    job = daemon.submit(["sleep", "1000"], port=False, secrets=["checked=TOKEN"], check=check)
    status = daemon.wait_job(job, lambda status: "sent " in str(status["replicas"][0]["check"]))
    assert "s3cret-of-check" not in str(status)
    daemon.cancel(job)


def test_secrets_are_private_to_their_owner_and_an_admin_can_only_list_and_remove_them(daemon):
    ann, bob = connected(daemon, "user", user="ann"), connected(daemon, "submit", user="bob")
    ann.set_secret("mine", "ann's")
    assert ([each["name"] for each in ann.secrets()], bob.secrets()) == (["mine"], [])
    for attempt in (lambda: bob.submit(gl.batch(["true"], secrets="mine")), lambda: bob.remove_secret("mine")):
        with pytest.raises(gl.NotFound):
            attempt()
    reader = connected(daemon, "read", user="ann")
    for attempt in (
        *(lambda: bob.secrets(all=True), lambda: ann.secrets(owner="bob")),
        *(lambda: bob.remove_secret("mine", owner="ann"), reader.secrets),
        *(lambda: reader.set_secret("mine", "x"), lambda: reader.remove_secret("mine")),
    ):
        with pytest.raises(gl.PermissionDenied):
            attempt()
    assert ("ann", "mine") in [(each["owner"], each["name"]) for each in daemon.cli_json("secret", "list", "--all")]
    assert daemon.cli("secret", "remove", "mine", "--owner", "ann").returncode == 0
    assert ann.secrets() == []


@pytest.mark.full
def test_the_async_client_has_the_same_methods(daemon):
    async def use():
        async with gl.aio.connect(f"unix://{daemon.socket}") as client:
            stored = await client.set_secret("awaited", "value")
            assert stored in await client.secrets()
            await client.remove_secret("awaited")
            assert stored not in await client.secrets()

    trio.run(use)
