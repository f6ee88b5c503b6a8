"""A root daemon creates an account for a person who has none. Each daemon here has a private copy of /etc."""

import shlex
import shutil
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

import gpulayer
from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import Daemon, wait_for
from tests.integration.sshd import PRIVATE_RUN, provide_sshd

pytestmark = pytest.mark.root

FALLBACK = '[supervision]\nfallback_account = "guests"\n'
# Each run appends its account to a file that only that account can write.
DIARY = ["sh", "-c", "umask 077; id -un >> diary && cat diary && exec sleep 300"]


@contextmanager
def node_with(config):
    with open_directory() as home:
        accounts = Accounts(home / "accounts", has_own_etc=True)
        for name in ("alice", "guests", "sshd"):
            accounts.add(name)
        accounts.add_group("datasets", "guests")
        daemon = Daemon(home / "node", command=accounts.command(), config=config)
        try:
            yield SimpleNamespace(home=home, accounts=accounts, daemon=daemon.start())
        finally:
            daemon.end()


@pytest.fixture(scope="module")
def site():
    with node_with(FALLBACK) as site:
        site.before = UserOf(site.daemon, "early")
        site.earlier_job = site.before.submit(DIARY, "service", port=False, stateful=True, name="diary")
        wait_for(lambda: site.daemon.output(site.earlier_job))
        site.notes_before = site.before.client().notebook()["notes"]
        site.daemon.cli("policy", "set", "--create-accounts")
        yield site


def diary_after_resume(daemon, job, lines):
    daemon.cli("job", "scale", job, "0")
    daemon.wait_job(job, lambda status: status["state"] == "parked")
    daemon.cli("job", "scale", job, "1")
    wait_for(lambda: len(daemon.output(job)) >= lines)
    return daemon.output(job)[-2:]


def test_two_people_without_accounts_cannot_read_each_others_files(site):
    carol, dave = UserOf(site.daemon, "carol"), UserOf(site.daemon, "dave")
    service = carol.submit(DIARY, "service", port=False)
    pid = site.daemon.wait_replica(service, lambda replica: replica["pid"])["pid"]
    wait_for(lambda: site.daemon.output(service))
    [name] = site.daemon.output(service)
    look = f"cat /proc/{pid}/cwd/diary 2>/dev/null || echo denied"
    assert carol.run(look) == [name]
    seen, uid, groups = dave.run(f"{look}; id -u; id -Gn; test $HOME = $PWD")
    assert (seen, groups) == ("denied", f"gl-{uid} guests datasets")
    assert name.startswith("gl-7")
    assert name != f"gl-{uid}"

    assert UserOf(site.daemon, "alice").run("id -un") == ["alice"]
    assert UserOf(site.daemon, name).run("id -un") != [name]


def test_given_results_go_to_a_created_account_and_not_to_the_shared_one(site):
    job = UserOf(site.daemon, "gina").submit(["sh", "-c", "umask 077; echo mine > thesis"])
    site.daemon.wait_ended(job)
    hugo = UserOf(site.daemon, "hugo")
    given = site.daemon.cli("job", "give", job, "hugo")
    assert given.returncode == 0, given.stderr
    [thesis] = site.daemon.data_dir.glob(f"sandboxes/{job}.*/work/thesis")
    assert [str(thesis.stat().st_uid)] == hugo.run("id -u")
    assert hugo.cli("job", "cp", f"{job}:thesis", "-").stdout == "mine\n"


def test_a_notebook_says_who_shares_its_account(site):
    [note] = site.notes_before
    assert "shares the Unix account guests with everybody who has no account there" in note
    assert site.before.client().notebook()["notes"] == []


def test_a_job_that_has_run_keeps_the_fallback_account(site):
    assert diary_after_resume(site.daemon, site.earlier_job, 2) == ["guests", "guests"]


@pytest.mark.full
@pytest.mark.parametrize("how", ["load", "resume"])
def test_the_files_of_the_fallback_account_pass_to_the_created_one(how):
    with node_with(FALLBACK) as site:
        carol = UserOf(site.daemon, "carol")
        old = carol.submit(DIARY, "service", port=False, stateful=True, name="diary")
        wait_for(lambda: site.daemon.output(old))
        site.daemon.cli("policy", "set", "--create-accounts")
        assert carol.cli("job", "cancel", old).returncode == 0
        site.daemon.wait_ended(old)
        if how == "resume":
            new = carol.client().job(old).rerun(resume=True).id
        else:
            new = carol.submit(DIARY, "service", port=False, stateful=True, name="diary")
            wait_for(lambda: site.daemon.output(new))
            loaded = carol.cli("job", "files", new, "--load", old)
            assert loaded.returncode == 0, loaded.stderr
        wait_for(lambda: carol.cli("job", "exec", new, "--", "cat", "diary").stdout == "guests\ngl-70000\n")


@pytest.mark.full
def test_a_service_keeps_its_created_account_when_its_owner_gets_another(site):
    job = UserOf(site.daemon, "frank").submit(DIARY, "service", port=False, stateful=True, name="late")
    wait_for(lambda: site.daemon.output(job))
    [name] = site.daemon.output(job)
    site.accounts.add("frank")
    assert diary_after_resume(site.daemon, job, 2) == [name, name]


@pytest.mark.parametrize("pam", ["no", pytest.param("yes", marks=pytest.mark.full)])
def test_a_created_account_cannot_log_in_with_a_key_that_its_job_has_planted(site, pam):
    """This sshd even takes keys from a directory that jobs can write. It serves one connection, and needs no port."""
    if not shutil.which("ssh"):
        pytest.skip("needs ssh")
    home = site.home / f"ssh-{pam}"
    (home / "keys").mkdir(parents=True)
    (home / "keys").chmod(0o1777)
    sshd = shutil.which("sshd", path=provide_sshd(home))
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key"], check=True)
    settings = f"HostKey {home}/key\nAuthorizedKeysFile .ssh/authorized_keys {home}/keys/%u\nStrictModes no\n"
    (home / "config").write_text(f"{settings}UsePAM {pam}\n")
    start = ["sh", "-c", f"mkdir /run/sshd && exec {sshd} -i -f {home}/config -E {home}/log"]
    proxy = shlex.join(site.accounts.command((*PRIVATE_RUN, *start)))
    options = [f"ProxyCommand={proxy}", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes"]

    def log_in_as(person):
        plant = f"mkdir -p ~/.ssh; tee ~/.ssh/authorized_keys < {home}/key.pub > {home}/keys/$(id -un); id -un"
        [account] = UserOf(site.daemon, person).run(plant)
        command = ["ssh", "-F", "none", "-i", home / "key", *(f"-o{each}" for each in options), f"{account}@localhost"]
        return subprocess.run([*command, "id -un"], capture_output=True, text=True, timeout=60)

    assert log_in_as("alice").stdout == "alice\n", (home / "log").read_text()
    refused = log_in_as("erin")
    assert (refused.returncode, refused.stdout) == (255, "")
    assert any(why in (home / "log").read_text() for why in ("expired", "account is locked", "PAM account"))


@pytest.mark.full
def test_a_waiting_person_gets_an_account_from_the_setting_and_from_a_new_range():
    with node_with("") as site:
        daemon = site.daemon
        site.accounts.add("taken", uid=70000)
        made = daemon.call("POST", "/v1/tokens", {"role": "user", "user": "carol"})
        assert "no node can run the jobs or the notebook of carol" in made["notes"][0]
        job = UserOf(daemon, "carol").submit(["id", "-un"])

        def unfit(status):
            reason = status["replicas"][0]["reason"]
            return reason["text"] if reason and reason["code"] == "never_fits" else ""

        def waits_for(text):
            wait_for(lambda: f"carol on n1: {text}" in unfit(daemon.job(job)), 60, text)

        waits_for("there is no Unix account carol")
        daemon.cli("policy", "set", "--create-accounts")
        waits_for("the uid 70000 is in use")
        daemon.cli("policy", "set", "--account-uids", "80000-80999")
        assert daemon.wait_ended(job)["state"] == "succeeded"
        assert daemon.output(job) == ["gl-80000"]


def test_an_admin_is_warned_of_a_person_whose_jobs_no_node_would_run():
    with node_with("") as site:
        added = site.daemon.cli("token", "create", "--role", "user", "--user", "carol")
        assert added.stdout.startswith("gpl_")
        assert "no node can run the jobs or the notebook of carol yet" in added.stderr
        assert "gpulayer policy set --create-accounts" in added.stderr
        client = site.daemon.client()
        assert client.create_token("user", user="alice")["notes"] == ["the name alice already has a Unix account on n1"]
        assert client.create_token("consumer", user="dave")["notes"] == []


def test_a_class_is_added_and_changed_whole_or_not_at_all(site):
    daemon, path = site.daemon, site.home / "class.txt"
    add = ("token", "create", "--role", "user", "--user", f"@{path}", "--for", "90d")

    def states():
        return {each["name"]: each["state"] for each in daemon.client().everyone() if each["name"].startswith("st-")}

    path.write_text("st-1\nalice\nearly\nst-2\n")
    refused = " ".join(daemon.cli(*add).stderr.split())
    assert "line 2: the name alice already has" in refused
    assert "a Unix account on n1" in refused
    assert "line 3: the name early already has 1 login, 1 live job" in refused
    assert states() == {}

    path.write_text("st-1\nalice same\nearly\nst-2\n")
    tokens = dict(line.split(",") for line in daemon.cli(*add, "--same-person", "early").stdout.splitlines())
    assert list(tokens) == ["st-1", "alice", "early", "st-2"]
    assert gpulayer.connect(daemon.url, token=tokens["st-2"]).whoami()["name"] == "st-2"

    assert "there is no person st-3" in daemon.cli("cluster", "suspend-person", "st-1,st-3").stderr
    assert states() == {"st-1": "active", "st-2": "active"}
    path.write_text("st-1\nst-2\n")
    assert len(daemon.cli_json("cluster", "end-date", f"@{path}", "+30d")) == 2
    assert "owner st-2" in daemon.cli("policy", "set", "--owner", f"@{path}", "--max-priority", "1").stdout
    daemon.cli("cluster", "remove-person", f"@{path}")
    assert states() == {"st-1": "removed", "st-2": "removed"}


@pytest.mark.full
def test_every_node_knows_its_own_names_and_gives_a_person_the_same_uid():
    with node_with("") as site:
        first = site.daemon
        accounts = Accounts(site.home / "second-accounts", has_own_etc=True)
        accounts.add("zoe")
        second = Daemon(site.home / "second", name="n2", command=accounts.command())
        made = first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})
        try:
            second.start("--join", made["seed"], env={"GPULAYER_JOIN_TOKEN": made["token"]})
            wait_for(lambda: [node["state"] for node in first.client().nodes()] == ["alive", "alive"])
            notes = first.client().create_token("user", user="zoe")["notes"]
            assert notes == ["the name zoe already has a Unix account on n2"]

            first.client().set_policy(create_accounts=True)
            job = UserOf(first, "carol").submit(
                ["sh", "-c", "id -un; exec sleep 300"], "service", port=False, replicas=2
            )
            wait_for(lambda: len(first.output(job)) == 2)
            assert {replica["node"] for replica in first.job(job)["replicas"]} == {"n1", "n2"}
            assert first.output(job) == ["gl-70000", "gl-70000"]
        finally:
            second.end()
