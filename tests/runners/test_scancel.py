"""Which jobs scancel selects, and what it requests for them. tests/optional/slurm runs it against daemons."""

from urllib.parse import parse_qs

import pytest

from gpulayer.runners.slurm_job.daemon import Refusal
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.scancel import scancel


def job(number, owner, name, states):
    unknown = dict.fromkeys(("reason", "exit_code", "signal", "started_at_utc", "ended_at_utc"))
    parts = [unknown | {"state": state, "tasks": tasks, "addresses": []} for tasks, state in states.items()]
    names = {"id": f"j-{number}", "number": number, "owner": owner, "name": name, "title": name}
    return names | {"timeout_seconds": None, "parts": parts}


JOBS = [
    job(1, "ann", "train", {None: "running"}),
    job(2, "bob", "train", {None: "running"}),
    job(3, "ann", "later", {None: "waiting"}),
    job(4, "ann", "train", {None: "succeeded"}),
    job(10, "ann", "sweep", {"0": "running", "1-2": "waiting"}),
]


@pytest.fixture(autouse=True)
def as_ann(monkeypatch):
    monkeypatch.setenv("USER", "ann")
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)


def requests_of(line, refusal=None):
    """Ann is an admin, so the daemon would carry out each of them."""
    sent = []

    def request(method, path, body=None):
        if method == "GET":
            is_mine = parse_qs(path.partition("?")[2])["mine"] == ["true"]
            return {"jobs": [each for each in JOBS if each["owner"] == "ann" or not is_mine], "next": None}
        sent.append(" ".join([path.removeprefix("/v1/jobs/j-"), *map(str, body.values())]))
        if refusal:
            raise Refusal(409, refusal, "no")

    assert scancel(line.split(), request) == 0
    return sent


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-n train", ["1/cancel"]),
        ("-n sweep", ["10/cancel"]),
        ("-t running", ["1/cancel", "10/stop 0"]),
        ("-t PD", ["3/cancel", "10/stop 1", "10/stop 2"]),
        ("--me", ["1/cancel", "3/cancel", "10/cancel"]),
        ("--me 1,2", ["1/cancel"]),
        ("-u bob", ["2/cancel"]),
        ("2", ["2/cancel"]),
        ("4", []),
        ("10", ["10/cancel"]),
        ("11", ["10/stop 1"]),
        ("10_[0,2]", ["10/stop 0", "10/stop 2"]),
        ("-s 9 1", ["1/cancel"]),
        ("-s usr1 10", ["10.0/signal USR1 steps"]),
        ("-s SIGINT -b 1", ["1/signal INT script"]),
        ("-s 15 -f 1", ["1/signal TERM all"]),
        ("-s TERM -n later", []),
    ],
)
def test_only_the_named_jobs_are_selected_and_by_default_only_ones_own(line, expected, capsys):
    assert requests_of(line) == expected
    assert capsys.readouterr().err == ""


def test_the_callers_own_job_and_task_are_cancelled_last(monkeypatch):
    monkeypatch.setenv("GPULAYER_JOB_ID", "j-1")
    monkeypatch.setenv("SLURM_JOB_ID", "10")
    assert requests_of("1 10_[0-1]") == ["10/stop 1", "10/stop 0", "1/cancel"]


@pytest.mark.parametrize(("line", "cause"), [("", "No job"), ("-s TERM 3", "3: Job is not"), ("-s NO 1", "Unknown")])
def test_a_request_that_cannot_be_met_fails(line, cause):
    with pytest.raises(CommandError, match=cause):
        requests_of(line)


@pytest.mark.parametrize(("line", "is_reported"), [("99", True), ("-Q 99", False), ("-u nobody", False)])
def test_an_unknown_id_is_reported_but_is_no_failure(line, is_reported, capsys):
    assert requests_of(line) == []
    assert bool(capsys.readouterr().err) == is_reported


def test_only_a_job_that_has_ended_meanwhile_may_refuse():
    assert requests_of("1 2", "refused") == ["1/cancel", "2/cancel"]
    with pytest.raises(Refusal):
        requests_of("1", "permission_denied")
