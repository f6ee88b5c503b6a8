"""Provoke refusals, and follow each hint as the caller who got it. No command that a hint offers may be refused."""

import re
import shlex
import shutil
from contextlib import suppress
from functools import partial

import pytest

import gpulayer as gl
from gpulayer.cli.command_tree import COMMANDS, GROUPS
from tests.accounts import Accounts, open_directory
from tests.integration.daemon import Daemon
from tests.own_ports import free_port

pytestmark = pytest.mark.root

SLEEP = ["sleep", "600"]
# A usage error, something that does not exist, and a refusal.
REFUSED = (2, 4, 5)
# From these words on, a clause says what somebody else can do.
FOR_OTHERS = re.compile(r"\b(?:ask|an admin)\b.*")
PROSE = {"and", "first", "for", "instead", "lists", "on", "or", "shows", "to", "while", "also", "afterwards", "can"}
WITHOUT_WAITING = {"job wait": ("--timeout", "100ms"), "job update": ("--detach",), "job rerun": ("--detach",)}


class Person:
    def __init__(self, daemon, role, name):
        self.daemon, self.name = daemon, name
        self.token = daemon.call("POST", "/v1/tokens", {"role": role, "user": name})["token"]
        self.client = gl.connect(daemon.url, token=self.token)

    def cli(self, *words):
        return self.daemon.cli(*words, env={"GPULAYER_URL": self.daemon.url, "GPULAYER_TOKEN": self.token})

    def hint_of(self, command):
        done = self.cli(*shlex.split(command))
        assert done.returncode in REFUSED, (command, done.stderr)
        return " ".join(done.stderr.partition("hint:")[2].split())

    def refused_steps(self, hint, job):
        """Run the commands in a hint. One that names no job is about `job`."""
        found = []
        for words in commands_in(hint):
            needs_job = words[0] == "job" and len(words) == 2 and words[1] not in ("list", "prune")
            more = (
                {"exec": [job, "--", "true"], "cp": [f"{job}:.", "copied"]}.get(words[-1], [job]) if needs_job else []
            )
            done = self.cli(*words, *more, *WITHOUT_WAITING.get(" ".join(words[:2]), ()))
            if done.returncode in REFUSED:
                found.append((self.name, hint, done.stderr))
        return found


def commands_in(hint):
    """Yield the words of each command that the reader is told to run, in order."""
    for clause in hint.split(";"):
        for match in re.finditer(r"gpulayer ((?:(?!gpulayer)[^`,()])+)", FOR_OTHERS.sub("", clause)):
            words = match[1].split()
            end = next((place for place, word in enumerate(words) if word in PROSE), len(words))
            is_conditional = "while" in words  # as in: use job shell while it runs
            if end and not is_conditional and (words[0] in COMMANDS or words[0] in GROUPS):
                yield words[:end]


@pytest.fixture(scope="module")
def daemon():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("alice"), accounts.add("bob"), accounts.add("jobs")
        made = Daemon(home, command=accounts.command(), api_port=free_port())
        try:
            yield made.start("--run-as", "jobs")
        finally:
            made.end()


def test_the_hints_about_an_ended_job_and_about_anothers_model_can_be_followed(daemon):
    bob, alice = Person(daemon, "user", "bob"), Person(daemon, "user", "alice")
    alice.client.submit(gl.service(SLEEP, name="hers", model="taken"))
    daemon.wait_ended(bob.client.submit(gl.batch(["true"], name="over")).id)
    assert bob.refused_steps(bob.hint_of("job cp over:/etc/passwd ."), "over") == []
    assert bob.refused_steps(bob.hint_of("submit --service --detach --model taken -- sleep 600"), "hers") == []


@pytest.mark.full
def test_a_copy_is_offered_only_while_the_replica_has_files(daemon):
    """A job that is cancelled just after its placement never gets a directory."""
    bob = Person(daemon, "user", "bob")
    job = bob.client.submit(gl.batch(["true"], name="bare"))
    daemon.wait_ended(job.id)

    def hint():
        with pytest.raises(gl.Refused) as refused:
            job.exec(["true"])
        return refused.value.hint

    assert "gpulayer job cp" in hint()
    (directory,) = daemon.data_dir.glob(f"sandboxes/{job.id}.*/work")
    shutil.rmtree(directory)
    assert hint() == "see gpulayer job status bare.0"


def calls_about(client, name):
    """Yield calls that are refused in some state of a job, or for some role."""
    yield lambda: client.job(name).status()
    yield lambda: client.job(name).url()
    yield lambda: client.job(name).restart()
    yield lambda: client.job(name).scale(0)
    yield lambda: client.job(name).update(priority=1)
    yield lambda: client.job(name).rollback()
    yield lambda: client.job(name).release()
    yield lambda: client.job(name).hold(7)
    yield lambda: client.job(name).stop(7)
    yield lambda: client.job(name).exec(["true"], replica=7)
    yield lambda: client.job(name).exec(["true"])
    yield lambda: client.job(name).rerun(resume=True)
    yield lambda: list(client.job(name).logs(replica=7))
    yield lambda: client.submit(gl.service(SLEEP, name=name, expose=True))
    yield lambda: client.schedule(gl.batch(SLEEP, name=f"{name}-nightly"), "@yearly")
    yield lambda: client.run_schedule(f"{name}-nightly")
    yield lambda: client.create_token(role="invoke", job=name)
    yield lambda: client.create_token(role="admin")
    yield lambda: client.set_quota("bob", 1)


STATES = {
    "service": partial(gl.service, SLEEP, port=False),
    "unexposed": partial(gl.service, SLEEP),
    "exposed": partial(gl.service, SLEEP, expose=True),
    "batch": partial(gl.batch, SLEEP),
    "waiting": partial(gl.batch, SLEEP, labels={"nowhere": "1"}),
    "ended": partial(gl.batch, ["false"]),
    "cancelled": partial(gl.service, SLEEP, port=False),
}


@pytest.mark.full
@pytest.mark.parametrize("state", STATES)
def test_no_hint_of_a_refusal_offers_a_command_that_its_reader_is_refused(daemon, state):
    owner = Person(daemon, "user", "alice")
    callers = {
        "owner": owner,
        "another user": Person(daemon, "user", "bob"),
        "reader": Person(daemon, "read", "rita"),
        "consumer": Person(daemon, "consumer", "conny"),
        "key": Person(daemon, "invoke", "root"),
    }
    # The same person as a user, whose job was submitted with another role.
    pairs = [*((owner, each) for each in callers.values()), (Person(daemon, "submit", "alice"), owner)]
    refused, followed = [], set()
    for number, (submitter, caller) in enumerate(pairs):
        name = f"{state}{number}"

        def submit(name=name, submitter=submitter):
            job = submitter.client.submit(STATES[state](name=name))
            if state == "cancelled":
                job.cancel()
            if state in ("ended", "cancelled"):
                daemon.wait_ended(job.id)
            elif state != "waiting":
                daemon.wait_replica(job.id, lambda replica: replica["pid"])
            return job

        submitter.client.schedule(gl.batch(SLEEP, name=f"{name}-nightly"), "@yearly")
        job = submit()
        for call in calls_about(caller.client, name):
            try:
                call()
            except gl.GpulayerError as error:
                if any(commands_in(error.hint)) and (number, error.hint) not in followed:
                    followed.add((number, error.hint))
                    refused += caller.refused_steps(error.hint, name)
        with suppress(gl.GpulayerError):
            job.cancel()
    assert followed
    assert not refused, "\n".join(map(str, refused))
