"""Who gets an answer from which service, on every TCP port of nodes whose users have their own accounts."""

import json
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.process.port_filter import VERIFY_SECONDS
from tests.accounts import Accounts, open_directory
from tests.fakes.hub import chat_model
from tests.hosts.hosts import CONFIG, Cluster, Node
from tests.hosts.network import missing
from tests.integration.daemon import GPULAYER, standing_still, wait_for
from tests.journeys.walk import DOCS

pytestmark = pytest.mark.root
NAMES = ("model", "board", "plain", "smol", "demo")
ACCESS_OPTIONS = {"--expose", "--model", "--expose-port", "--private", "--shared", "--public"}
# busybox is a server that every account can run. Without an address, it listens on all.
SERVER = "echo I-am-{} | tee health > index.html; exec busybox httpd -f -p {}$PORT"


@pytest.fixture(scope="module")
def team():
    if reason := missing():
        pytest.skip(reason)
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        for name in ("alice", "bob", "jobs"):
            accounts.add(name)
        files = {f"/etc/{name}": home / "accounts" / name for name in ("passwd", "group")}
        cluster = Cluster(home, 3)
        cluster.nodes = [
            Node(
                each.host, each.home, command=each.host.inside_with(files, *GPULAYER), config=CONFIG + 'run_as = "jobs"'
            )
            for each in cluster.nodes
        ]
        try:
            yield set_up(home, *cluster.start(2).nodes)
        finally:
            cluster.close()


def set_up(home, near, far, stranger):
    def token(role, user):
        return near.call("POST", "/v1/tokens", {"role": role, "user": user})["token"]

    tokens = {"alice": token("user", "alice"), "bob": token("user", "bob"), "carol": token("consumer", "carol")}
    tokens["dave"] = token("user", "dave")

    def cli(user, *arguments):
        env = {
            "GPULAYER_URL": f"https://{near.address}:7450",
            "GPULAYER_CA_FILE": str(TrustFiles(near.data_dir).ca_path),
        }
        return near.cli(*arguments, env=env | {"GPULAYER_TOKEN": tokens[user]})

    def run(user, *arguments):
        done = cli(user, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    service = "submit", "--service", "--node", far.name
    run("alice", *service, "--name", "board", "--expose", "--private", "--", "sh", "-c", SERVER.format("board", ""))
    run("bob", *service, "--name", "plain", "--", "sh", "-c", SERVER.format("plain", ""))
    run("bob", *service, "--name", "demo", "--expose", "--", "sh", "-c", SERVER.format("demo", "$HOST:"))
    team = SimpleNamespace(near=near, far=far, stranger=stranger, cli=cli, run=run)
    own_model = "--name", "smol", "--model", "smol", "--shared"
    run("alice", *service, *own_model, "--", "sh", "-c", SERVER.format("smol", "$HOST:"))
    (model := home / "model").mkdir()
    for name, content in chat_model().items():
        (model / name).write_bytes(content)
    (home / "engine.toml").write_text(f"command = {json.dumps(SERVER.format('model', '$HOST:'))}")
    near.cli_json(
        "serve",
        str(model),
        "--engine",
        str(home / "engine.toml"),
        "--node",
        far.name,
        "--gpus",
        "0",
        "--shared",
        "--env",
        "PROMETHEUS_PATH=/health",
    )
    team.keys = {
        user: json.loads(run(user, "token", "create", "--role", "invoke", "--json"))["token"] for user in tokens
    }
    near.call("DELETE", "/v1/people/dave")
    return team


def answers(team, caller, key="none", names=NAMES):
    """Return the services that answer a stranger's machine, or a user's job beside them."""
    urls = []
    for node in (team.near, team.far):
        table = node.host.run("cat", "/proc/net/tcp", "/proc/net/tcp6")
        ports = ",".join(str(int(port, 16)) for port in set(re.findall(r":(\w{4}) 0+:0000 0A", table)))
        paths = ",".join(f"s/{name}/" for name in names)
        urls.append(f"http{{,s}}://{{{node.address},127.0.0.1}}:{{{ports}}}/{{,{paths}}}")
    curl = ["curl", "-skZ", "--parallel-immediate", "--noproxy", "*", "-m", "5", "-H", f"Authorization: Bearer {key}"]
    script = f"{shlex.join([*curl, *urls])} | tr -cd '[:print:]\\n'"
    if caller == "machine":
        output = team.stranger.host.run("sh", "-c", script)
    else:
        output = team.run(caller, "submit", "--node", team.far.name, "--", "sh", "-c", script)
    return set(re.findall(r"I-am-(\w+)", output))


@pytest.mark.parametrize(
    ("caller", "key", "expected"),
    [
        ("machine", None, {"plain"}),
        ("machine", "alice", {"plain", "model", "board", "smol"}),
        ("machine", "carol", {"plain", "model", "smol"}),
        ("machine", "dave", {"plain"}),
        ("bob", None, {"plain", "demo"}),
        ("alice", None, {"plain", "board", "smol"}),
    ],
)
def test_only_a_key_or_the_own_account_reaches_a_closed_service(team, caller, key, expected):
    assert answers(team, caller, team.keys.get(key)) == expected


def test_a_port_that_a_container_engine_has_published_is_closed(team):
    """`docker run -p` adds destination NAT to the container's address, which bypasses the input chain."""
    host = team.far.host
    port = team.near.wait_ready("board")[0].rpartition(":")[2]
    target = team.near.wait_ready("plain")[0]
    rules = ["add table ip engine"]
    for hook in ("prerouting", "output"):
        rules.append(f"add chain ip engine {hook} {{ type nat hook {hook} priority -100; }}")
        rules.append(f"add rule ip engine {hook} fib daddr type local tcp dport {{ {port}, 9999 }} dnat to {target}")
    host.run("nft", ";".join(rules))
    try:
        fetch = "curl -s --noproxy '*' -m 5 " + team.far.address + ":{} || echo refused"
        script = f"{fetch.format(9999)}; {fetch.format(port)}"
        assert team.stranger.host.run("sh", "-c", script).split() == ["I-am-plain", "refused"]
        as_bob = team.run("bob", "submit", "--node", team.far.name, "--", "sh", "-c", script)
        assert as_bob.split()[-2:] == ["I-am-plain", "refused"]
    finally:
        host.run("nft", "delete table ip engine")


def test_a_port_forward_reaches_only_what_its_job_could(team):
    port = team.near.wait_ready("board")[0].rpartition(":")[2]
    status, body = team.near.request("POST", "/v1/jobs/plain/forward", {"port": int(port)})[:2]
    assert (status, "closed service" in str(body)) == (403, True)


def test_the_metrics_of_a_closed_model_come_through_its_nodes_api(team):
    assert team.far.call("GET", "/v1/discovery/prometheus?targets=replicas") == []
    (group,) = [each for each in team.far.call("GET", "/v1/discovery/prometheus") if "job_name" in each["labels"]]
    url = "{__scheme__}://{0}{__metrics_path__}?instance={__param_instance}".format(
        *group["targets"], **group["labels"]
    )
    for role, more in (("read", {}), ("user", {"user": "bob"})):
        header = "Authorization: Bearer " + team.near.call("POST", "/v1/tokens", {"role": role} | more)["token"]
        scrape = partial(team.stranger.host.run, "curl", "-sk", "--noproxy", "*", "-H", header, url)
        expected = "I-am-model" if role == "read" else "permission_denied"
        wait_for(lambda scrape=scrape, expected=expected: expected in scrape(), what=scrape)


def access_options_in_the_manual():
    """Return each combination of access options with which a page submits a service."""
    found = set()
    for page in (DOCS.parent / "README.md", *DOCS.rglob("*.md")):
        for command in re.findall(r"gpulayer submit .*", page.read_text().replace("\\\n", " ")):
            options = set(command.partition(" -- ")[0].split())
            if "--service" in options:
                found.add(frozenset(options & ACCESS_OPTIONS))
    return found


@pytest.mark.full
@pytest.mark.parametrize("address", ["$HOST:", ""])
def test_of_the_manuals_recipes_only_what_the_trust_page_lists_is_reachable(team, address):
    in_commands = access_options_in_the_manual()
    assert {"--model"} in in_commands
    in_prose = ["--expose-port"], ["--expose", "--expose-port"], ["--model", "--expose-port"], ["--model", "--public"]
    recipes = {f"r{n}": set(options) for n, options in enumerate(sorted([*map(sorted, in_commands), *in_prose]))}
    for number, (name, options) in enumerate(recipes.items()):
        values = {"--model": f"={name}", "--expose-port": f"={9000 + number}"}
        words = [option + values.get(option, "") for option in options]
        service = "submit", "--service", "--name", name, "--node", team.far.name
        done = team.near.cli(*service, *words, "--", "sh", "-c", SERVER.format(name, address))
        assert done.returncode == 0, done.stderr
        assert not ("--expose-port" in options and "requests need a key" in done.stderr)
    listed = {name for name, options in recipes.items() if not options or options & {"--public", "--expose-port"}}
    try:
        for caller in ("machine", "bob"):
            assert answers(team, caller, names=recipes) & recipes.keys() == listed, recipes
    finally:
        for name in recipes:
            team.near.cli_json("job", "cancel", name, "--wait", "60s")


@pytest.mark.parametrize("first_line", ["flush ruleset", pytest.param("", marks=pytest.mark.full)])
def test_a_reload_of_a_saved_firewall_is_undone(team, first_line):
    host = team.far.host
    saved = host.run("nft", "list", "ruleset")
    service = "submit", "--service", "--node", team.far.name, "--name", "late", "--expose", "--private"
    team.run("alice", *service, "--", "sh", "-c", SERVER.format("late", ""))
    rules = host.run("nft", "list", "ruleset")
    host.run("nft", f"{first_line}\n{saved}")
    wait_for(lambda: host.run("nft", "list", "ruleset") == rules)
    assert answers(team, "machine") == {"plain"}
    team.run("alice", "job", "cancel", "late", "--wait", "60s")


# It asks once for each line of its input, over one connection.
ASKER = """
import os, socket, sys
os.setuid(int(sys.argv[3]))
sock = socket.socket()
sock.settimeout(60)
sock.connect((sys.argv[1], int(sys.argv[2])))
for _ in sys.stdin:
    try:
        sock.sendall(b"secret?")
        print(sock.recv(100).decode() or "ended", flush=True)
    except ConnectionError:
        print("reset", flush=True)
"""
ECHO = """
import os, socket, threading
def echo(sock):
    while data := sock.recv(100):
        sock.sendall(data)
server = socket.create_server((os.environ["HOST"], int(os.environ["PORT"])))
while True:
    threading.Thread(target=echo, args=(server.accept()[0],)).start()
"""


@contextmanager
def connection(host, endpoint, uid=0):
    """Provide a function that asks over one connection from this host."""
    command = host.inside(sys.executable, "-c", ASKER, *endpoint.split(":"), str(uid))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask():
            print(file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield ask


def test_a_flush_opens_no_served_model_and_its_connections_are_cut(team):
    near, far, stranger = team.near, team.far, team.stranger.host
    near.submit(["python3", "-c", ECHO], name="echo", node=far.name, expose=True, public=True)
    (endpoint,) = near.wait_ready("echo")
    port = endpoint.rpartition(":")[2]
    port_of_model = near.wait_ready("model")[0].rpartition(":")[2]
    with ExitStack() as stack:
        stack.callback(near.cli_json, "job", "cancel", "echo", "--wait", "60s")
        # Closing a service lets its open connections finish, such as those of other nodes' gateways.
        early = stack.enter_context(connection(stranger, endpoint))
        assert early() == "secret?"
        near.cli_json("job", "update", "echo", "--unset", "public")
        wait_for(lambda: f"dport {port} " in far.host.run("nft", "list", "ruleset"))
        assert early() == "secret?"

        with standing_still({far.pid}):
            far.host.run("nft", "flush ruleset")
            machine = stack.enter_context(connection(stranger, endpoint))
            account = stack.enter_context(connection(far.host, endpoint, uid=54321))
            assert (machine(), account()) == ("secret?", "secret?")
            assert f" 127.0.0.1:{port_of_model} " in far.host.run("ss", "-Hltn")
        wait_for(lambda: far.host.run("nft", "list", "tables"))
        assert (machine(), account()) == ("reset", "reset")

        # Together, these would take 25 s if only the periodic check noticed them.
        began = time.monotonic()
        for _ in range(6):
            far.host.run("nft", "flush ruleset")
            wait_for(lambda: far.host.run("nft", "list", "tables"))
        assert time.monotonic() - began < 5 * VERIFY_SECONDS - 1


def test_the_rules_outlast_the_daemon_and_a_flush_and_leave_others_alone(team):
    host = team.far.host
    assert team.near.status()["problems"] == []
    wait_for(lambda: host.run("nft", "list", "ruleset").count("skuid") == len(NAMES) - 1)  # all but the plain one
    rules = host.run("nft", "list", "ruleset")
    team.far.stop()
    assert host.run("nft", "list", "ruleset") == rules
    team.far.up()
    team.far.wait_until_ready()
    host.run("nft", "flush ruleset; add table inet theirs")
    wait_for(lambda: rules in host.run("nft", "list", "ruleset"))
    team.near.cli_json("job", "cancel", *NAMES, "--wait", "60s")
    wait_for(lambda: host.run("nft", "list", "tables").split() == ["table", "inet", "theirs"])
    # Saved rules would close their ports to whichever service gets them next.
    host.run("nft", rules)
    wait_for(lambda: host.run("nft", "list", "tables").split() == ["table", "inet", "theirs"])
