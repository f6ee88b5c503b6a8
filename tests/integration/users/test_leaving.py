"""Every cell of the manual's table of ways of leaving, on two real nodes. Each way has a person of its own."""

import re
import socket
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

import gpulayer as gl
from tests.fakes.jupyterlab import stand_in_index
from tests.gateway.sockets import read_until
from tests.integration.commands import run
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.team import Colleague, listed
from tests.integration.traffic import gateway_port
from tests.journeys.walk import DOCS

pytestmark = pytest.mark.filterwarnings("ignore:job .* waits")
GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 6\n'
PEOPLE = {
    "Signing out": "sina",
    "End date": "edda",
    "Suspension": "susi",
    "Removal": "remi",
    "Hand-over": "hana",
    "Drain": "dora",
    "Expired login": "exa",
}
LOGIN_SECONDS = 6


def promised():
    """Return the first word of each cell, by the way of leaving."""
    rows = re.findall(r"^\| \[(.+?)\][^|]*\|(.*)\|$", (DOCS / "operate/leaving.md").read_text(), re.M)
    return {way: [re.search(r"\w+", cell)[0] for cell in cells.split("|")] for way, cells in rows}


def is_closed(connection):
    try:
        return connection.recv(65536, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


class Person:
    """She has a notebook with a GPU and a file, a running job, a job that waits for that one, and a schedule."""

    def __init__(self, node, name, go):
        self.node, self.name = node, name
        self.client = Colleague(node, name, "submit").client
        self.notebook = self.client.start_notebook(gpus=1)["id"]
        waits = ["sh", "-c", f"until [ -e {go} ]; do sleep 0.2; done"]
        self.running = self.client.submit(gl.batch(waits, name=f"running-{name}")).id
        self.queued = self.client.submit(gl.batch(["true"], name=f"queued-{name}", after=[self.running])).id
        self.client.schedule(gl.batch(["true"], name=f"nightly-{name}"), "@yearly")

    def settle(self):
        self.node.wait_ready(self.notebook)
        self.node.wait_replica(self.running, lambda replica: replica["pid"])

    def write_file(self):
        run(self.node, "job", "exec", self.notebook, "--", "sh", "-c", "echo thesis > notes")

    def sit_down(self, stack):
        """Make a key, and open a socket to the notebook."""
        self.key = self.client.create_token("invoke")
        self.link = self.client.notebook_link()
        key = urlsplit(self.link["link"]).fragment.partition("&")[0]
        self.socket = stack.enter_context(socket.create_connection(("127.0.0.1", gateway_port(self.node)), SECONDS_MAX))
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket"
        head = f"GET /s/notebook-{self.name}/ HTTP/1.1\r\nHost: gateway\r\nX-Api-Key: {key}\r\n{upgrade}\r\n\r\n"
        self.socket.sendall(head.encode())
        assert read_until(self.socket, b"\r\n\r\n").startswith(b"HTTP/1.1 101")
        self.socket.settimeout(None)

    def observed(self):
        """Return her row of the table, without the last column."""
        node = self.node
        if listed(gateway_port(node), self.key) is not None:
            keys = "work"
        else:
            keys = "stop" if self.key["id"] in [each["id"] for each in node.client().tokens()] else "end"
        queued = node.job(self.queued)
        is_held = "has no access" in str(queued["reason"])
        return [
            "close" if is_closed(self.socket) else "open",
            keys,
            "run" if any(each["pid"] for each in node.job(self.notebook)["replicas"]) else "stop",
            {"succeeded": "run"}.get(state := node.job(self.running)["state"], state),
            "wait" if is_held else {"succeeded": "start"}.get(queued["state"], queued["state"]),
        ]

    def observed_schedule(self):
        if f"nightly-{self.name}" not in [each["name"] for each in self.node.client().schedules()]:
            return "end"
        return "run" if self.node.cli("schedule", "run", f"nightly-{self.name}").returncode == 0 else "skip"

    def observed_files(self):
        target = self.node.home / f"notes-{self.name}"
        run(self.node, "job", "cp", f"{self.notebook}:notes", str(target))
        assert target.read_text() == "thesis\n"
        return "stay" if self.node.job(self.notebook)["owner"] == self.name else "move"


@pytest.fixture
def stack(tmp_path):
    """It closes before `tmp_path` is removed."""
    with ExitStack() as opened:
        yield opened


def test_each_way_of_leaving_does_what_the_manual_says(stack, tmp_path):
    hosts = Hosts(tmp_path, 2, config=GPUS)
    stack.callback(hosts.end)
    for each in hosts.all:
        each.env |= stand_in_index(tmp_path)
    node = hosts.start()[1]
    admin, go = node.client(), tmp_path / "go"

    # Only the person whose host is drained works on n2.
    admin.cordon("n1")
    people = {"Drain": Person(node, "dora", go)}
    people["Drain"].settle()
    admin.cordon("n2")
    admin.uncordon("n1")
    people |= {way: Person(node, name, go) for way, name in PEOPLE.items() if way != "Drain"}
    for person in people.values():
        person.settle()
        person.write_file()

    expiring = people["Expired login"]
    admin.revoke_token(expiring.client.whoami()["token"])
    login = admin.create_token("submit", user="exa", lasts_seconds=LOGIN_SECONDS)
    expiring.client = gl.connect(node.url, token=login["token"])
    for person in reversed(people.values()):
        person.sit_down(stack)

    # tests/ui/test_sign_out.py shows that the button sends this request.
    people["Signing out"].client.revoke_token(people["Signing out"].link["key_id"])
    admin.set_end_date("edda", "+1s")
    run(node, "cluster", "suspend-person", "susi")
    run(node, "cluster", "remove-person", "remi")
    run(node, "job", "give", "notebook-hana", "sina")
    run(node, "node", "drain", "n2")
    wait_for(lambda: time.time() > login["expires_at_utc"] and admin.person("edda")["state"] == "ended")
    go.touch()

    table = promised()
    assert table.keys() == people.keys()

    def differences():
        rows = {way: person.observed() for way, person in people.items()}
        return {way: (row, table[way][:5]) for way, row in rows.items() if row != table[way][:5]}

    wait_for(lambda: not differences(), what=differences)
    rest = {way: [person.observed_schedule(), person.observed_files()] for way, person in people.items()}
    assert rest == {way: row[5:] for way, row in table.items()}
