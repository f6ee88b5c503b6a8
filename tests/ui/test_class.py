"""A term of a class of 20, of whom three work in a real JupyterLab. Nobody has a Unix account."""

import json
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.accounts import Accounts, open_directory
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.own_ports import service_ports_of_node
from tests.ui.notebook_steps import run_cell, wait_for_jupyterlab

pytestmark = [pytest.mark.full, pytest.mark.root]

CLASS = [f"student{number}" for number in range(1, 21)]


class Person:
    def __init__(self, node, browser, name, token):
        self.name = name
        self.notebook = f"notebook-{name}"
        self._node = node
        self._browser = browser
        self._env = {"GPULAYER_URL": node.url, "GPULAYER_TOKEN": token}

    def cli(self, *arguments):
        return self._node.cli(*arguments, env=self._env)

    def ok(self, *arguments):
        done = self.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def work(self, source, output, *options):
        """Open her notebook in a browser, and run one cell."""
        self.ok("notebook", *options, "--detach")
        wait_for(lambda: self._node.replica(self.notebook)["state"] == "ready", 240)
        link = json.loads(self.ok("notebook", "--json"))["link"]
        with self._browser.new_context() as context:
            context.set_default_timeout(SECONDS_MAX * 1000)
            tab = context.new_page()
            tab.goto(link)
            tab.get_by_role("button", name="Open notebook").or_(tab.locator("#jp-main-dock-panel")).first.click()
            wait_for_jupyterlab(tab)
            expect(run_cell(tab, source)).to_contain_text(output)


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        home = stack.enter_context(open_directory())
        nodes = []
        for number in (1, 2):
            command = Accounts(home / f"etc{number}", has_own_etc=True).command()
            ports = service_ports_of_node(number)
            nodes.append(
                Daemon(home / f"n{number}", name=f"n{number}", command=command, config=TWO_GPUS, service_ports=ports)
            )
            stack.callback(nodes[-1].end)
        first, second = nodes
        made = first.start().call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})
        second.start("--join", made["seed"], env={"GPULAYER_JOIN_TOKEN": made["token"]})
        wait_for(lambda: [each["state"] for each in first.client().nodes()] == ["alive", "alive"])
        yield nodes


def test_no_file_is_lost_or_read_by_a_classmate_and_no_gpu_stays_held(nodes, browser):
    n1, _ = nodes

    def admin(*arguments):
        done = n1.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    (n1.home / "class.txt").write_text("\n".join(CLASS))
    admin("policy", "set", "--create-accounts")
    rows = admin("token", "create", "--role", "user", "--user", "@class.txt").splitlines()
    assert [row.partition(",")[0] for row in rows] == CLASS
    working = [Person(n1, browser, *row.split(",")) for row in rows[:3]]
    spender, mover, graduate = working
    for each in working:
        each.work(f"!echo thesis of {each.name} | tee thesis", each.name, "--gpus", "1")

    # Two of the three share a host. Here, they all do.
    theses = [str(path) for node in nodes for path in node.data_dir.glob("sandboxes/*/work/thesis")]
    assert len(theses) == 3
    for each in working:
        each.work(f"!echo readable: $(cat {' '.join(theses)} 2>/dev/null).", f"readable: thesis of {each.name}.")
    assert spender.cli("job", "cp", f"{mover.notebook}:thesis", "stolen").returncode != 0

    admin("policy", "set", "--owner", spender.name, "--gpu-hours", "0.001/month")
    spender.work("!cat thesis", spender.name)
    spender.ok("notebook", "--stop")
    assert "--gpus 0" in wait_for(lambda: spender.cli("notebook", "--detach").stderr)
    spender.work("!cat thesis", spender.name, "--gpus", "0")

    target = "n2" if n1.replica(mover.notebook)["node"] == "n1" else "n1"
    mover.ok("job", "move", mover.notebook, target)
    mover.work("!cat thesis", mover.name)
    assert n1.replica(mover.notebook)["node"] == target

    admin("cluster", "end-date", "@class.txt", "+2s")
    for each in (mover, graduate):
        n1.wait_job(each.notebook, lambda status: status["state"] == "parked")
    wait_for(lambda: not any(replica["devices"] for each in working for replica in n1.job(each.notebook)["replicas"]))
    assert graduate.notebook in admin("cluster", "people")

    token = admin("token", "create", "--role", "user", "--user", "colleague").strip()
    colleague = Person(n1, browser, "colleague", token)
    given = n1.job(graduate.notebook)["id"]
    admin("job", "give", given, colleague.name)
    colleague.work("!ls thesis", "No such file", "--gpus", "0")
    colleague.ok("job", "files", colleague.notebook, "--load", given)
    colleague.work("!echo continued >> thesis; cat thesis", f"thesis of {graduate.name} continued")

    for each in (spender, mover):
        admin("job", "cp", f"{each.notebook}:thesis", each.name)
        assert (n1.home / each.name).read_text() == f"thesis of {each.name}\n"
    whole_cluster = n1.batch(["true"], gpus=2, nodes=2)
    assert n1.wait_ended(whole_cluster)["state"] == "succeeded"
