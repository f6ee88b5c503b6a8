"""Under a root daemon without run_as, only an admin's job runs, and only an admin can enter or change it."""

import json
from functools import partial
from types import SimpleNamespace

import pytest

import gpulayer as gl
from tests.accounts import Accounts, open_directory
from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import Hosts

pytestmark = pytest.mark.root


def cli_with(daemon, token):
    def cli(*arguments, **options):
        return daemon.cli(*arguments, env={"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token}, **options)

    return cli


def login(daemon, role, name):
    return daemon.call("POST", "/v1/tokens", {"role": role, "user": name})["token"]


def agent_of(daemon, token):
    return gl.connect(daemon.url, token=token).create_token("agent", lasts_seconds=600)["token"]


def uid_of_job(cli, *options):
    done = cli("submit", *options, "--", "id", "-u")
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


def test_a_lone_root_daemon_runs_only_the_jobs_of_admins(make_daemon):
    daemon = make_daemon(env={"HF_ENDPOINT": "http://127.0.0.1:1"}).start()
    made = daemon.cli("token", "create", "--role", "submit", "--user", "sam")
    assert "cannot run jobs on n1" in made.stderr
    sam = made.stdout.strip()
    for token in (sam, agent_of(daemon, sam)):
        refused = cli_with(daemon, token)("submit", "--", "id", "-u")
        assert (refused.returncode, refused.stdout) == (125, "")
        assert "run_as" in refused.stderr
        assert "admin's token" in refused.stderr
    for command in ("run id -u", "notebook", "serve org/model", "submit --name n --cron @daily -- id"):
        assert "run_as" in cli_with(daemon, sam)(*command.split()).stderr, command
    assert daemon.call("GET", "/v1/jobs?state=all")["jobs"] == []

    ada = login(daemon, "admin", "ada")
    for token in (ada, agent_of(daemon, ada)):
        assert uid_of_job(cli_with(daemon, token)) == 0


def test_a_change_of_run_as_never_makes_the_role_submit_root():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        uid = accounts.add("jobs").uid
        daemon = Daemon(home / "node", command=accounts.command())
        try:
            daemon.start()
            daemon.wait_ready(daemon.submit(["sleep", "300"], name="web", port=False))
            appends = ["sh", "-ec", "umask 077; mkdir -p db; id -u >>db/rows; exec sleep 300"]
            daemon.wait_ready(daemon.submit(appends, name="db", port=False, stateful=True))
            sam = cli_with(daemon, login(daemon, "submit", "sam"))

            daemon.stop()
            daemon.start("--run-as", "jobs")
            wait_for(lambda: sam("submit", "--name", "own", "--", "id", "-u").stdout == f"{uid}\n")
            assert "web.0 runs as root" in sam("job", "exec", "web", "--", "id").stderr
            assert sam("job", "update", "web", "--min-healthy", "0s", "--env", "A=sams").returncode == 0
            assert sam("job", "exec", "web", "--", "id", "-u").stdout == f"{uid}\n"
            assert daemon.cli("job", "update", "db", "--renew", "--min-healthy", "0s").returncode == 0
            wait_for(lambda: sam("job", "exec", "db", "--", "cat", "db/rows").stdout == f"0\n{uid}\n")

            # Sam has changed what the admin's service runs, so it must not become root again.
            daemon.stop()
            daemon.start()
            daemon.call("POST", "/v1/jobs/web/update", {"changes": {}, "renew": True})
            daemon.wait_job("web", lambda status: "as root" in json.dumps(status))
        finally:
            daemon.end()


@pytest.fixture(scope="module")
def site():
    """n1 has no run_as, and n2 has. Sam sends his requests to n2, which does not lead."""
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        account = accounts.add("jobs")
        hosts = Hosts(home, 2)
        hosts[2].command = [*accounts.command()]
        config = hosts[2].config_path
        config.write_text(config.read_text().replace("[supervision]\n", '[supervision]\nrun_as = "jobs"\n'))
        try:
            root = hosts.start()[1]
            root.call("POST", "/v1/secrets/START", {"value": "the admin's"})
            root.wait_ready(root.submit(["sleep", "300"], name="web", node="n1", port=False, secrets=["START"]))
            root.wait_ended(root.batch(["sh", "-c", "echo private >out"], name="done", node="n1"))
            nightly = {"cron": "0 3 1 1 *", "spec": {"name": "nightly", "command": ["true"]}}
            root.call("POST", "/v1/schedules", nightly)
            token = login(root, "submit", "sam")
            yield SimpleNamespace(
                root=root, other=hosts[2], uid=account.uid, token=token, sam=cli_with(hosts[2], token)
            )
        finally:
            hosts.end()


def test_a_job_of_the_role_submit_runs_where_it_is_not_root(site):
    assert uid_of_job(site.sam, "--name", "own") == site.uid
    assert "n1 would run this job as root" in site.sam("submit", "--node", "n1", "--", "id").stderr
    # Whoever runs it again, its command is still Sam's.
    again = site.root.call("POST", "/v1/jobs/own/rerun", {})["id"]
    site.root.wait_ended(again)
    assert site.root.output(again) == [str(site.uid)]


def test_the_role_submit_manages_its_own_service_which_never_gets_to_a_root_daemon(site):
    assert site.sam("submit", "--service", "--no-port", "--name", "mine", "--", "sleep", "300").returncode == 0
    assert site.sam("job", "exec", "mine", "--", "id", "-u").stdout == f"{site.uid}\n"
    assert "as root" in site.sam("job", "update", "mine", "--detach", "--node", "n1").stderr
    assert site.sam("job", "cancel", "mine").returncode == 0


@pytest.mark.parametrize(
    "command",
    [
        "job exec web -- id",
        "job cp done:out .",
        "job cp gpulayer.toml web:.",
        "job cp done.*:out results",
        "job update web --env A=1",
        "job restart web",
        "job cancel web",
        "job cancel --owner root",
        "job rerun done -- id",
        "job prune done",
        "job rollback web",
        "schedule run nightly",
        "submit --after done:out -- true",
        "submit --weights done:out -- true",
    ],
)
def test_the_role_submit_cannot_touch_an_admins_job(site, command):
    refused = site.sam(*command.split())
    assert "only an admin" in refused.stderr
    assert refused.returncode in (5, 125)


@pytest.mark.parametrize("command", ["submit --weights env://tiny==1.0 -- true", "model pull env://tiny==1.0"])
def test_the_role_submit_cannot_have_a_root_daemon_install_packages(site, command):
    assert "would install tiny==1.0 as root" in site.sam(*command.split()).stderr


def test_the_role_submit_cannot_replace_an_admins_job_with_apply(site):
    (file := site.other.home / "web.toml").write_text('[services.web]\ncommand = ["id"]\nport = false\n')
    namesake = cli_with(site.other, login(site.root, "submit", "root"))
    assert "only an admin" in namesake("apply", str(file)).stderr


def test_the_role_submit_still_sees_an_admins_job(site):
    for command in ("status", "logs"):
        assert site.sam("job", command, "web").returncode == 0


def test_a_submit_token_with_the_admins_name_cannot_set_a_secret_of_a_root_job(site):
    namesake = partial(cli_with(site.other, login(site.root, "submit", "root")), "secret", "set", stdin="value")
    assert "only an admin" in namesake("START").stderr
    assert namesake("OTHER").returncode == 0
