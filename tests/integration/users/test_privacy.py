"""What docs/operate/users.md calls private appears in no response to another user, whatever the job is doing."""

import http.client
import re
import urllib.parse
from contextlib import closing

import pytest

import gpulayer as gl
from gpulayer.api.http.application import CLIENT_OPERATIONS
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.hub import FakeHub, chat_model
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import WAIT_SECONDS, Daemon, wait_for
from tests.integration.programs import sh
from tests.own_ports import free_port

pytestmark = pytest.mark.root

MIB = 2**20
# Each marker ends with the kind of thing that it stands in.
MARKER = re.compile(r"planted[a-z]+", re.IGNORECASE)
# The role read sees commands and output, but no values of variables and no secrets.
HIDDEN_FROM_READERS = {"plantedvalue", "plantedsecret", "plantedheader", "plantedwebhook"}
QUERIES = {"jobs": "?state=all", "explain": "?then=1", "usage": "?by=job", "audit": "?all=1"}
PRIVATE = {"env": {"A": "plantedvalue"}, "secrets": ["KEY"], "setup": "echo plantedsetup"}


class Site:
    def __init__(self, daemon, hub):
        self.daemon, self.hub = daemon, hub
        self.alice, self.bob = UserOf(daemon, "alice"), UserOf(daemon, "bob")
        self.reader = daemon.call("POST", "/v1/tokens", {"role": "read"})["token"]
        for name, value in ("HF_TOKEN", "hf_plantedsecret"), ("KEY", "plantedsecret"):
            self.alice.client().set_secret(name, value)

    def get(self, token, path):
        """Return a response's body. Of a stream that stays open, return the first document."""
        with closing(
            http.client.HTTPConnection(urllib.parse.urlsplit(self.daemon.url).netloc, timeout=WAIT_SECONDS)
        ) as to:
            to.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            response = to.getresponse()
            assert response.status not in (400, 500), (path, response.read())
            return (response.readline() if path.endswith("/watch") else response.read()).decode()

    def seen_by(self, token, jobs):
        """Return the markers in the responses of every GET operation, each with the paths that have shown it."""
        found = {}
        for operation in (each for each in CLIENT_OPERATIONS if each.method == "GET" and each.id != "openapi"):
            for path in {operation.path.format(job=job, node="n1", person="alice") for job in jobs}:
                body = self.get(token, path + QUERIES.get(operation.id, ""))
                for match in MARKER.finditer(body):
                    context = body[max(0, match.start() - 60) : match.end()]
                    found.setdefault(match[0].lower(), {}).setdefault(operation.id, context)
        return found

    def leaks(self, *jobs):
        to_reader = self.seen_by(self.reader, jobs)
        hidden = {f"{each} to read": to_reader[each] for each in HIDDEN_FROM_READERS & to_reader.keys()}
        return self.seen_by(self.bob.token, jobs) | hidden

    def submit(self, command, kind="batch", **spec):
        return self.alice.client().submit(getattr(gl, kind)(command, **spec)).id

    def end(self, *jobs):
        for job in jobs:
            self.daemon.cancel(job)
        for job in jobs:
            self.daemon.wait_ended(job)

    def wait_reason(self, job, code):
        return self.daemon.wait_replica(job, lambda replica: (replica["reason"] or {}).get("code") == code)


@pytest.fixture(scope="module")
def site():
    with open_directory() as home, closing(FakeHub()) as hub:
        accounts = Accounts(home / "accounts")
        accounts.add("alice"), accounts.add("bob")
        daemon = Daemon(
            home, command=accounts.command(), config=TWO_GPUS, api_port=free_port(), env=hub.env(home / "hf")
        )
        try:
            yield Site(daemon.start(), hub)
        finally:
            daemon.end()


def test_private_weights_are_named_only_to_their_owner_while_they_are_fetched_or_fail(site, tmp_path):
    hub, token = site.hub, "hf_plantedsecret"
    hub.add("plantedorg/plantedmodel", chat_model(2 * MIB), token=token), hub.add("org/public", chat_model(2 * MIB))
    hub.add("plantedorg/plantedbroken", {"plantedfile": b"a" * 5000}, token=token).files["plantedfile"] = b"b" * 5000
    hub.pause_at = MIB
    fetching, failing, public = (
        site.submit(["sleep", "300"], "service", name=f"job{at}", port=False, weights=f"hf://{name}")
        for at, name in enumerate(("plantedorg/plantedmodel", "plantedorg/plantedbroken", "org/public"))
    )
    site.wait_reason(failing, "weights_unavailable")
    wait_for(lambda: "org/public" in site.get(site.bob.token, "/v1/jobs"))
    assert site.leaks(fetching, failing) == {}
    assert {"plantedmodel", "plantedbroken", "plantedfile"} <= site.seen_by(
        site.alice.token, [fetching, failing]
    ).keys()

    hub.resumed.set()
    site.daemon.wait_ready(fetching)
    site.alice.client().job(fetching).update(weights="hf://plantedorg/plantedbroken")
    (upload := tmp_path / "plantedupload").mkdir()
    (upload / "plantedfile").write_text("plantedcontent")
    site.daemon.wait_ended(uploaded := site.submit(["true"], weights=str(upload), bundle=str(upload)))
    assert site.leaks(fetching, uploaded) == {}
    site.end(fetching, failing, public)
    assert site.leaks(fetching, failing) == {}


@pytest.mark.filterwarnings("ignore::gpulayer.JobWaits")
def test_arguments_variables_and_output_stay_private_while_jobs_wait_run_fail_and_end(site):
    server = (
        "import http.server as h, os; print('plantedoutput', flush=True); h.test(h.BaseHTTPRequestHandler, port=%s)"
    )
    command = ["python3", "-c", server % "int(os.environ['PORT']), bind=os.environ['HOST']", "plantedargument"]
    check = gl.Check("/", headers={"A": "plantedheader"}, interval_seconds=1)
    running = site.submit(
        command, "service", name="web", model="m", check=check, pre_stop="true plantedstop", **PRIVATE
    )
    waiting = site.submit(command, labels={"nowhere": "1"}, **PRIVATE)
    failing = [
        site.submit(sh("echo plantedoutput; exit 3 # plantedargument"), checkpoint="saved", **PRIVATE),
        site.submit(["true"], setup="echo plantedoutput; exit 1 # plantedsetup", reuse="plantedreuse"),
        site.submit(["absent --key plantedargument"]),
        site.submit(["ls", "plantedargument", "&&", "$HOME/plantedargument"]),
    ]
    site.alice.client().schedule(gl.batch(command, name="nightly", **PRIVATE), "@daily")
    site.daemon.client().set_destination("ops", webhook="http://127.0.0.1:1/plantedwebhook", format="slack", events=[])
    site.daemon.client().set_route("chat", "web")
    site.daemon.wait_replica(running, lambda replica: (replica["check"] or {}).get("last"))
    assert [site.daemon.wait_ended(job)["state"] for job in failing] == ["failed"] * 4
    assert site.alice.cli("job", "exec", running, "--", "echo", "plantedexec").returncode == 0
    jobs = running, waiting, *failing
    assert site.leaks(*jobs) == {}
    assert {"plantedargument", "plantedoutput", "plantedvalue"} <= site.seen_by(site.alice.token, [running]).keys()

    site.alice.client().job(running).update(env={"A": "plantedvalue"}, command=sh("exit 1 # plantedargument"))
    site.end(running, waiting)
    assert site.leaks(running, waiting) == {}


@pytest.mark.filterwarnings("ignore::gpulayer.JobWaits")
def test_an_outlook_names_the_jobs_in_the_way_and_nothing_private_of_them(site):
    command = sh("sleep 300 # plantedargument")
    holder = site.submit(command, name="holder", gpus=1, timeout_seconds=1000, **PRIVATE)
    site.daemon.wait_replica(holder, lambda replica: replica["pid"])
    first = site.submit(command, name="first", gpus=2, priority=50, **PRIVATE)
    site.daemon.wait_job(holder, lambda status: status["reserved_for"])
    second = site.bob.submit(["true"], gpus=2, priority=40)
    seen = site.bob.client().job(first).status()["outlook"]
    assert [(each["name"], each["owner"]) for each in seen["in_the_way"]] == [("holder", "alice")]
    preview = site.bob.client().dry_run(gl.batch(["true"], gpus=2, priority=40))
    assert ("first" in str(preview["outlook"]), MARKER.search(str(preview))) == (True, None)
    assert site.leaks(holder, first, second) == {}
    site.end(second, first, holder)
