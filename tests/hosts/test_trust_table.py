"""Make each attempt of the table in docs/concepts/trust.md, from a second host and from a second account."""

import json
import re
import shlex
import subprocess
from contextlib import closing
from functools import partial

import pytest

from tests.accounts import open_directory
from tests.compat.release import extract
from tests.fakes.hub import chat_model
from tests.hosts.hosts import PEER_PORT, Cluster
from tests.hosts.ordinary import without_root  # noqa: F401
from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.programs import sh
from tests.journeys.walk import DOCS

pytestmark = pytest.mark.root
COLUMNS = ("root daemon", "ordinary daemon")
AS_STRANGER = ("setpriv", "--reuid=54321", "--regid=54321", "--clear-groups")
CURL = ("curl", "-sk", "--noproxy", "*", "-m", "5")
SERVER = "echo hello | tee health > index.html; exec busybox httpd -f -p {}:$PORT"
GATEWAY_PORT, RELAYED_PORT, CHOSEN_PORT = 7452, 9000, 9100
WHO = {(False, False): "nobody", (False, True): "the host's accounts", (True, True): "anybody"}


def documented(column):
    text = (DOCS / "concepts" / "trust.md").read_text().partition("## Who can reach what")[2]
    heading, _, *rows = (line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("|"))
    return {re.sub(r"\[(.*?)\]\(.*?\)", r"\1", row[0]): row[heading.index(column)].partition(",")[0] for row in rows}


class Lab:
    """One daemon with a service of each kind. Each attempt takes the caller, which runs a command."""

    def __init__(self, cluster, command):
        self.node, self.other = cluster.nodes
        self.node.command = self.node.host.inside(*command)
        self.node.env["GPULAYER_GATEWAY_PORT"] = str(GATEWAY_PORT)
        self.node.home.chmod(0o755)
        cluster.start(1)
        self.ports = {}
        self.start_services()
        self.tokens = {
            role: self.token(role=role, user=role) for role in ("read", "consumer", "user", "submit", "admin")
        }
        self.key = self.token(role="invoke")
        self.bobs_key = self.token(role="invoke", user="bob")
        self.join_file = self.node.home / "join.token"
        create = shlex.join([*self.node.command, "token", "create", "--join", "--json"])
        env = self.node.env | {"GPULAYER_DATA_DIR": str(self.node.data_dir)}
        subprocess.run(["sh", "-c", f"umask 022; {create} > join.token"], env=env, cwd=self.node.home, check=True)
        self.join_token = json.loads(self.join_file.read_text())["token"]

    def token(self, **body):
        return self.node.call("POST", "/v1/tokens", body)["token"]

    def start_services(self):
        node = self.node
        on_host = SERVER.format("$HOST")
        node.submit(sh(SERVER.format("0.0.0.0")), name="everywhere", expose=True, private=True)
        node.submit(sh(on_host), name="own", model=["own"], private=True)
        node.submit(sh(on_host), name="relayed", expose=True, expose_port=RELAYED_PORT)
        node.submit(sh(on_host), name="public", expose=True, public=True)
        node.submit(sh(on_host), name="plain")
        node.submit(sh(f"busybox httpd -f -p {CHOSEN_PORT} & {on_host}"), name="rank", expose=True)
        (model := node.home / "model").mkdir()
        for name, content in chat_model().items():
            (model / name).write_bytes(content)
        (engine := node.home / "engine.toml").write_text(f"command = {json.dumps(on_host)}")
        node.cli_json("serve", str(model), "--engine", str(engine), "--gpus", "0")
        for name in ("own", "relayed", "public", "plain", "rank", "model"):
            self.ports[name] = int(node.wait_ready(name)[0].rpartition(":")[2])
        last = node.wait_replica("everywhere", lambda replica: replica["state"] in ("ready", "ended"))
        self.ports["everywhere"] = int(re.search(r":(\d+)", last["endpoint"] or last["reason"]["text"])[1])

    def from_other_host(self, *command):
        """Only the network connects the two hosts, although their namespaces share the file system."""
        is_remote = command[0] == "curl" and "--unix-socket" not in command
        return self.output(self.other.host.inside(*command)) if is_remote else ""

    def from_other_account(self, *command):
        return self.output(self.node.host.inside(*AS_STRANGER, *command))

    def output(self, command):
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout

    def get(self, run, port, path="/", secret="", scheme="http", *more):
        urls = (f"{scheme}://{host}:{port}{path}" for host in (self.node.address, "127.0.0.1"))
        return run(*CURL, "-H", f"Authorization: Bearer {secret}", *more, *urls)

    def serves(self, port, run):
        return "hello" in self.get(run, port)

    def gateway_serves(self, name, key, run):
        return "hello" in self.get(run, GATEWAY_PORT, f"/s/{name}/health", key, "https")

    def lists_jobs(self, secrets, run):
        return any("plain" in self.get(run, 7450, "/v1/jobs", secret, "https") for secret in secrets)

    def socket_lists_jobs(self, run):
        return "plain" in run(*CURL, "--unix-socket", str(self.node.data_dir / "gpulayer.sock"), "http://node/v1/jobs")

    def other_port_answers(self, run):
        table = self.node.host.run("cat", "/proc/net/tcp", "/proc/net/tcp6")
        ports = {int(port, 16) for port in re.findall(r":(\w{4}) 0+:0000 0A", table)}
        ports -= {7450, GATEWAY_PORT, RELAYED_PORT, CHOSEN_PORT, *self.ports.values()}
        assert ports > {PEER_PORT}
        return any(
            "HTTP/" in self.get(run, port, "/s/own/", "", each, "-i") for port in ports for each in ("http", "https")
        )

    def reads(self, path, run):
        assert path.read_bytes()
        return bool(run("cat", str(path)))

    def runs_a_job(self, roles, run):
        """Return whether a role gets a job placed. Without `run_as` and accounts, it would have the daemon's."""
        body = json.dumps({"kind": "batch", "command": ["true"]})
        url = f"https://{self.node.address}:7450/v1/jobs"
        for role in roles:
            headers = "-H", f"Authorization: Bearer {self.tokens[role]}", "-H", "Content-Type: application/json"
            if id := json.loads(run(*CURL, *headers, "-d", body, url)).get("id"):
                replica = self.node.wait_replica(id, lambda each: each["state"] == "ended" or self.is_stuck(each))
                if replica["state"] == "ended":
                    return True
        return False

    def is_stuck(self, replica):
        return replica["state"] == "waiting" and re.search("role user|account", replica["reason"]["text"])

    def attempts(self):
        def port_of(name):
            return partial(self.serves, self.ports[name])

        as_daemon = "running a job as the daemon's account"
        return {
            "the API, without a token": partial(self.lists_jobs, [""]),
            "the daemon's socket": self.socket_lists_jobs,
            "the ports between daemons, and between gateways": self.other_port_answers,
            "the gateway, without a key": partial(self.gateway_serves, "rank", ""),
            "the own port of a model from `serve`": port_of("model"),
            "the own port of a service with `--model` or `--expose`": port_of("own"),
            "the same, if it listens on 0.0.0.0": port_of("everywhere"),
            "the same, if it also has `--expose-port`": port_of("relayed"),
            "the port that `--expose-port` relays": partial(self.serves, RELAYED_PORT),
            "a `--public` service, at the gateway": partial(self.gateway_serves, "public", ""),
            "a `--public` service, at its own port": port_of("public"),
            "a service that is not exposed": port_of("plain"),
            "a port that a program chooses itself, as the ranks of a group do": partial(self.serves, CHOSEN_PORT),
            "the data directory, with the cluster's keys and secrets": partial(
                self.reads, self.node.data_dir / "node.json"
            ),
            "a file into which a token was printed": partial(self.reads, self.join_file),
            "with a key: a model that the key is for": partial(self.gateway_serves, "model", self.key),
            "with a key: another person's `--private` service": partial(self.gateway_serves, "own", self.bobs_key),
            "with a key or a join token: the API": partial(self.lists_jobs, [self.key, self.join_token]),
            "with a `read` token: the list of jobs": partial(self.lists_jobs, [self.tokens["read"]]),
            "with a `read` or `consumer` token: running a job": partial(self.runs_a_job, ["read", "consumer"]),
            f"with a `user` token: {as_daemon}": partial(self.runs_a_job, ["user"]),
            f"with a `submit` token: {as_daemon}": partial(self.runs_a_job, ["submit"]),
            f"with an `admin` token: {as_daemon}": partial(self.runs_a_job, ["admin"]),
        }


def wrong_cells(column, command):
    with open_directory() as home, closing(Cluster(home, 2)) as cluster:
        lab = Lab(cluster, command)
        wait_for(lambda: lab.gateway_serves("model", lab.key, lab.from_other_host))
        found = {
            row: WHO.get((attempt(lab.from_other_host), attempt(lab.from_other_account)), "only other hosts")
            for row, attempt in lab.attempts().items()
        }
    expected = documented(column)
    assert found.keys() == expected.keys()
    return {row: who for row, who in found.items() if who != expected[row]}


@pytest.fixture(params=COLUMNS)
def column(request):
    return request.param


@pytest.fixture
def prefix(column, without_root):  # noqa: F811
    return () if column == "root daemon" else without_root


def test_each_cell_is_true(column, prefix):
    assert wrong_cells(column, [*prefix, *GPULAYER]) == {}


@pytest.mark.full
def test_the_attempts_find_what_release_0_9_left_open(column, prefix):
    expected = {
        "the own port of a model from `serve`": "anybody",
        "the own port of a service with `--model` or `--expose`": "anybody",
        "the same, if it listens on 0.0.0.0": "anybody",
        "the same, if it also has `--expose-port`": "anybody",
        "a file into which a token was printed": "the host's accounts",
    }
    if column == "root daemon":
        expected["with a `submit` token: running a job as the daemon's account"] = "anybody"
    assert wrong_cells(column, [*prefix, *extract("0.9.0").command]) == expected
