"""What a notebook starts with: its directory, its server's options, and the daemon's proxy and CAs."""

import json
import socket
import urllib.error
import urllib.request

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.jupyterlab import stand_in_index
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon, environment, read, wait_for

PASSWORD = "password-of-the-proxy"


@pytest.fixture
def proxy():
    """Provide a daemon's variables. The socket need not listen, because the stand-in's wheels are files."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        url = f"http://alice:{PASSWORD}@127.0.0.1:{held.getsockname()[1]}"
        yield {"https_proxy": url, "PIP_CERT": "/srv/company.pem"}


def variables_of(node, job):
    pairs = (each.decode().partition("=") for each in environment(node.replica(job)["pid"]))
    return {name: value for name, _, value in pairs}


def refusal_at(url, key):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {key}"})
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error) if error.code == 503 else {}
    return {}


def test_a_notebook_on_ones_own_daemon_from_its_start_to_its_idle_timeout(make_daemon, tmp_path, proxy):
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.use(0, 0)
    node = make_daemon(env=nvml.env() | stand_in_index(tmp_path) | proxy).start()
    opened = node.cli("notebook", "--gpus", "1")
    name = node.client().notebook()["name"]
    assert f"{node.replica(name)['sandbox']}/work" in opened.stderr
    assert "gpulayer run jupyter lab" in opened.stderr
    token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "alice"})["token"]
    from_afar = node.cli("notebook", "--detach", "--url", node.url, env={"GPULAYER_TOKEN": token})
    assert (from_afar.returncode, "gpulayer run" in from_afar.stderr) == (0, False)

    variables = variables_of(node, name)
    assert proxy.items() <= variables.items()
    assert "localhost" in variables["no_proxy"].split(",")
    other = node.batch(["sh", "-c", "echo ${https_proxy:-none}"])
    node.wait_ended(other)
    assert node.output(other) == ["none"]

    node.client().set_policy(idle_timeout_seconds=1)
    origin, _, secrets = opened.stdout.strip().partition("/.gpulayer/")
    key = secrets.partition("#")[2].partition("&")[0]
    wait_for(lambda: "its GPUs were unused" in refusal_at(f"{origin}/s/{name}/api", key).get("message", ""))
    node.client().set_policy(idle_timeout_seconds=0)

    # An earlier release has installed its own script.
    (script,) = node.data_dir.glob("weights/sets/*/notebook_server.py")
    script.write_text("raise SystemExit('outdated')")
    assert node.cli("notebook").returncode == 0
    arguments = read(f"/proc/{node.replica(name)['pid']}/cmdline")
    assert b"delete_to_trash=False" in arguments
    stored = [path.read_bytes() for path in node.data_dir.glob("sandboxes/**/*") if path.is_file()]
    assert PASSWORD.encode() not in b"".join([arguments, node.log_path.read_bytes(), *stored])


@pytest.mark.root
def test_another_account_does_not_get_the_daemons_proxy_and_doctor_names_it(proxy):
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        config = '[supervision]\nfallback_account = "nobody"\n[env]\nPIP_CERT = "/srv/company.pem"\n'
        node = Daemon(home / "node", command=accounts.command(), config=config, env=stand_in_index(home) | proxy)
        try:
            job = UserOf(node.start(), "alice").client().start_notebook()["id"]
            node.wait_ready(job)
            assert PASSWORD not in str(variables_of(node, job))

            # As under sudo, the command itself lacks the daemon's variables.
            del node.env["https_proxy"]
            report = node.cli("doctor", "--json", "--config", str(node.config_path)).stdout
            (finding,) = (each for each in json.loads(report)["findings"] if each["check"] == "proxy")
            assert (finding["status"], "https_proxy" in finding["text"]) == ("warning", True)
            assert "PIP_CERT" not in finding["text"]
            assert PASSWORD not in report
        finally:
            node.end()
