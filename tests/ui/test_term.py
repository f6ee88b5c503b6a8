"""A whole term of 24 students on a full cluster, from the web UI and the commands that gpulayer prints."""

import csv
import re
import shlex
from contextlib import ExitStack
from datetime import date, timedelta

import pytest
from playwright.sync_api import expect

from tests.accounts import Accounts, open_directory
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.own_ports import service_ports_of_node
from tests.ui.axe import serious_findings
from tests.ui.browser import DESKTOP, address_of, sign_in
from tests.ui.notebook_steps import ask_for_notebook
from tests.ui.steps import choose, follow, region, row_of

pytestmark = [pytest.mark.full, pytest.mark.root]

# The first four fill the cluster, and the fifth waits.
WORKING = ["graduate", "late", "dropout", "dana", "waiting"]
CLASS = [*WORKING, *(f"student{number}" for number in range(6, 25))]
UPDATED = [*(name for name in CLASS if name != "dropout"), "newcomer"]
LAST_DAY = date.today() + timedelta(days=120)
PERSONAL = {".ssh", ".git-credentials", ".cache"}
WORK = """
mkdir -p ~/.ssh ~/.cache/hub
for name in ~/.ssh/id ~/.git-credentials ~/.cache/hub/token; do echo secret > $name; done
echo thesis > thesis
head -c 5000000 /dev/zero > weights
"""


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        home = stack.enter_context(open_directory())
        (home / "index").mkdir()
        env = {"PATH": "/usr/sbin:/usr/bin:/bin", **stand_in_index(home / "index")}
        nodes = []
        for number in (1, 2):
            command = Accounts(home / f"etc{number}", has_own_etc=True).command()
            options = {"config": TWO_GPUS, "env": env, "service_ports": service_ports_of_node(number)}
            nodes.append(Daemon(home / f"n{number}", name=f"n{number}", command=command, **options))
            stack.callback(nodes[-1].end)
        first, second = nodes
        made = first.start().call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})
        second.start("--join", made["seed"], env={"GPULAYER_JOIN_TOKEN": made["token"]})
        wait_for(lambda: [each["state"] for each in first.client().nodes()] == ["alive", "alive"])
        yield nodes


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


class Term:
    """The steps of the admin, who is signed in to `page`, and those of her students."""

    def __init__(self, nodes, browser, page):
        self.nodes = nodes
        self.node = nodes[0]
        self.browser = browser
        self.page = page
        self.dialog = page.get_by_role("dialog")
        self.tokens = {}

    def run(self, line, name=None):
        """Run a command line as the admin or as a student, and return all that it prints."""
        program, *arguments = shlex.split(line)
        assert program == "gpulayer"
        env = {"GPULAYER_URL": self.node.url, "GPULAYER_TOKEN": self.tokens[name]} if name else {}
        done = self.node.cli(*arguments, env=env)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def shell(self, name, script):
        return self.run(f"gpulayer job exec notebook-{name} -- sh -ec {shlex.quote(script)}", name)

    def visit(self, path):
        self.page.goto(address_of(self.node) + path)

    def confirm(self, label):
        assert serious_findings(self.page) == []
        button(self.dialog, label).click()
        expect(self.dialog).to_be_hidden()

    def paste_class(self, names):
        self.visit("/people")
        button(self.page, "Add a class").click()
        self.dialog.get_by_label("Class list").fill("\n".join(names))
        self.dialog.get_by_label("Team", exact=True).fill("ml-101")
        self.dialog.get_by_label("Last day").fill(str(LAST_DAY))
        button(self.dialog, "Check the names").click()

    def save_tokens(self):
        logins = region(self.page, "Logins for the class")
        with self.page.expect_download() as download:
            button(logins, "Download CSV").click()
        rows = csv.DictReader(download.value.path().read_text().splitlines())
        self.tokens |= {row["name"]: row["token"] for row in rows}
        assert serious_findings(self.page) == []
        button(logins, "Done").click()

    def tab_of(self, name, path=""):
        context = self.browser.new_context(viewport=DESKTOP)
        context.set_default_timeout(SECONDS_MAX * 1000)
        tab = context.new_page()
        tab.goto(address_of(self.node) + path)
        tab.get_by_label("API token").fill(self.tokens[name])
        tab.keyboard.press("Enter")
        return tab

    def start_notebook(self, name, gpus=1):
        tab = self.tab_of(name)
        with tab.context, tab.expect_response(lambda got: got.request.method == "POST" and "/notebook" in got.url):
            ask_for_notebook(tab, gpus)

    def held_gpus(self):
        jobs = (self.node.job(each["id"]) for each in self.node.client().jobs())
        return sum(len(replica["devices"]) for job in jobs for replica in job["replicas"])

    def copies_of(self, name):
        return [path for node in self.nodes for path in node.data_dir.glob(f"sandboxes/**/{name}")]


def printed_command(output, label):
    return re.search(f"{label}: (gpulayer .*)", output)[1]


def add_the_class(term):
    term.run("gpulayer policy set --create-accounts")
    term.paste_class(CLASS)
    term.confirm("Add 24 people")
    term.save_tokens()
    assert sorted(term.tokens) == sorted(CLASS)
    expect(row_of(term.page, "dana")).to_contain_text(f"until {LAST_DAY.day} ")


def fill_the_cluster(term):
    for name in WORKING[:4]:
        term.start_notebook(name)
    for name in WORKING[:4]:
        term.node.wait_ready(f"notebook-{name}")
        term.shell(name, WORK)
    term.start_notebook("waiting")
    assert (term.held_gpus(), term.node.replica("notebook-waiting")["node"]) == (4, None)


def update_the_list(term):
    term.paste_class(UPDATED)
    term.dialog.get_by_label("End the access of dropout now").check()
    expect(term.dialog.get_by_label("These notebooks are stopped")).to_have_text("notebook-dropout")
    term.confirm("Update ml-101")
    term.save_tokens()
    # The dropout's GPU goes to the waiting notebook, and the newcomer then waits.
    term.node.wait_ready("notebook-waiting")
    term.start_notebook("newcomer")
    assert (term.held_gpus(), term.node.replica("notebook-newcomer")["node"]) == (4, None)


def drain_a_host(term):
    host = term.node.replica("notebook-graduate")["node"]
    term.visit(f"/nodes/{host}")
    button(term.page, "Drain").click()
    stopping = term.dialog.get_by_role("list", name="Stops and stays down")
    expect(stopping).to_contain_text("notebook-graduate")
    expect(stopping.get_by_role("listitem")).to_have_count(2)
    term.confirm("Drain")
    wait_for(lambda: term.held_gpus() == 2)
    button(term.page, "Uncordon").click()
    term.confirm("Uncordon")
    term.node.wait_ready("notebook-graduate")
    assert term.shell("graduate", "cat thesis") == "thesis\n"
    wait_for(lambda: term.held_gpus() == 4)
    assert term.node.replica("notebook-newcomer")["node"] is None


def end_the_term(term):
    # The test cannot wait for the last day.
    term.run("gpulayer cluster end-date team:ml-101 +2s")
    for name in [*WORKING, "newcomer"]:
        term.node.wait_job(f"notebook-{name}", lambda status: status["state"] == "parked")
    wait_for(lambda: term.held_gpus() == 0)
    assert "notebook-graduate" in term.run("gpulayer cluster people")
    term.visit("")
    expect(term.page.get_by_text("No problems.")).to_be_visible()
    assert serious_findings(term.page) == []


def extend_one_student(term):
    term.visit("/people")
    choose(row_of(term.page, "late"), "Extend")
    term.dialog.get_by_label("New last day").fill(str(LAST_DAY))
    term.confirm("Extend")
    assert "late" in term.run("gpulayer whoami", "late")


def hand_one_notebook_over(term):
    given = term.node.job("notebook-graduate")["id"]
    term.visit(f"/jobs/{given}")
    button(term.page, "Hand over files").click()
    for name in PERSONAL:
        expect(term.dialog.get_by_role("list", name="Held back")).to_contain_text(name)
    term.dialog.get_by_label("New owner").fill("late")
    term.confirm("Give")
    return given


def copy_it_into_his_notebook(term):
    tab = term.tab_of("late")
    with tab.context:
        follow(tab, "notebook-graduate")
        button(tab, "Copy into my notebook").click()
        dialog = tab.get_by_role("dialog")
        button(dialog, "Copy into my notebook").click()
        expect(dialog).to_contain_text("notebook is not running")
        assert serious_findings(tab) == []

        term.start_notebook("late")
        term.node.wait_ready("notebook-late")
        assert term.shell("late", "cat thesis; echo mine > thesis") == "thesis\n"
        button(dialog, "Copy into my notebook").click()
        expect(dialog).to_be_hidden()
    assert term.shell("late", "cat thesis from-notebook-graduate/thesis") == "mine\nthesis\n"
    assert term.shell("late", "ls -A from-notebook-graduate").split() == ["thesis", "weights"]


def remove_the_class(term):
    leaving = [name for name in [*CLASS, "newcomer"] if name != "late"]
    (term.node.home / "class.txt").write_text("\n".join(leaving))
    removed = term.run("gpulayer cluster remove-person @class.txt")
    cancelled = term.run(printed_command(removed, "to cancel the live jobs of them all"))
    term.run(printed_command(cancelled, "to delete the files of all their ended jobs"))


def test_each_step_of_a_term_works_and_leaves_no_gpu_held_and_no_file_behind(nodes, browser, page):
    term = Term(nodes, browser, page)
    sign_in(page, term.node, "admin", user="teacher")
    expect(button(page, "Sign out")).to_be_visible()
    add_the_class(term)
    fill_the_cluster(term)
    update_the_list(term)
    drain_a_host(term)
    end_the_term(term)
    extend_one_student(term)
    given = hand_one_notebook_over(term)
    copy_it_into_his_notebook(term)
    remove_the_class(term)

    # The given notebook, the late student's own, and the copy in it remain.
    assert len(term.copies_of("weights")) == 3
    term.run("gpulayer notebook --stop", "late")
    wait_for(lambda: term.held_gpus() == 0)

    term.run("gpulayer cluster remove-person late --cancel-jobs")
    term.run(f"gpulayer job keep {given} --release")
    term.run("gpulayer job prune --free --owner late")
    assert [path for name in ("weights", *PERSONAL) for path in term.copies_of(name)] == []
