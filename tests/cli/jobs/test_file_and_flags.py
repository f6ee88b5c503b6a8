"""How the options on a command line combine with a job file, and the small files that other options name."""

from pathlib import Path

import pytest

from gpulayer.cli.gateway.url_options import certificates_in
from gpulayer.cli.jobs.job_file import job_file_of, with_file
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.model.locations import LOCAL_RESULTS_NAME
from gpulayer.model.serving.url_target import CA_BYTES_MAX
from gpulayer.optional.local.private_node import Signals, _report_results
from gpulayer.wire.api.description import short_json
from tests.cli import transcripts

shown = transcripts.shown


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.delenv("UNSET", raising=False)
    return str(Path.cwd())


def test_options_override_a_file_key_by_key(shown, directory):
    service = {"service": True}
    cases = [
        ('labels = { a = "1", b = "2" }', {"label": ["b=3", "c=4"]}),
        ('secret = ["A", "old=B"]', {"secret": ["new=B"]}),
        ("env = { A = 1, B = true }", {"env": ["B=2"]}),
        ('env_file = "a.env"\nenv = ["A=file"]', {"env_file": ["b.env"]}),
        ("gpus = 1", {"env": ["UNSET"]}),
        ('gpus = 1\nworkdir = "src"', {"gpus": "2"}),
        ('workdir = "~/src"', {}),
        ('weights = ["tune:out", "hf://org/q"]', {}),
        ('check = { path = "/a", header = "A: b", interval = "2s" }', service),
        ('check = { path = "/a", method = "HEAD", interval = "2s" }', service | {"check_command": "true"}),
        ('check = { command = "true", interval = "2s" }', service | {"check": "/b"}),
        ('check = { path = "/a", headers = "A: b", header = "C: d" }', service),
        ('check-timeout = "1s"\ncheck = { path = "/a", timeout = "2s" }', service),
        ("check = { gpus = 1 }", service),
        ('check = { pth = "/a" }', service),
        ("check = {}", service),
        ('check-interval = "2s"', service),
        ('check = "/a"', {}),
        ("begin = 01:30:00", {}),
        ("detach = true", {}),
        ("stop-grase = 1", {}),
        ('stop-grace = "1s"\nstop_grace = "2s"', {}),
        ("replicas = true", {}),
        ("secret = 1234", {}),
        ("gpus = 1", {"command": [""]}),
    ]
    Path("a.env").write_text("A=a\nB=a\nC=a\n")
    Path("b.env").write_text("B=b\n")
    for text, flags in cases:
        Path("job.toml").write_text(f'command = ["train"]\n{text}\n')
        with shown.case(f"{text.replace(chr(10), ' ⏎ ')}  with {flags}"):
            shown.returns(short_json(request_from_keys(with_file("job.toml", flags)).spec))
    assert shown.text.replace(directory, "TMP") == shown.snapshot


def test_a_batch_job_with_a_port_is_exported_with_ports():
    assert job_file_of({"kind": "batch", "port": True}, bundle="") == {"ports": 1}
    assert job_file_of({"kind": "batch", "port": True, "ports": 3}, bundle="") == {"ports": 3}
    assert job_file_of({"kind": "service", "port": False}, bundle="") == {"no-port": True}


def test_a_ca_file_must_be_readable_and_small(shown, directory):
    Path("largest.pem").write_text("x" * CA_BYTES_MAX)
    Path("large.pem").write_text("x" * (CA_BYTES_MAX + 1))
    for path in ("largest.pem", "large.pem", "missing.pem", "a\0b"):
        with shown.case(repr(path)):
            shown.returns(len(certificates_in(path)))
    assert shown.text == shown.snapshot


def test_a_local_run_names_its_own_files_and_each_earlier_notice_once(shown, directory):
    results = Path(LOCAL_RESULTS_NAME)
    for name in ("a-old/0", "a-old/1", "c-now/0"):
        (results / name).mkdir(parents=True)
    for name in (".a-old.kept", ".b-gone.kept", ".c-now.kept"):
        (results / name).touch()
    for run in ("now", "next"):
        with shown.case(f"the run {run}"):
            _report_results(Path("local", run))
    assert shown.text == shown.snapshot
    assert sorted(each.name for each in results.iterdir()) == ["a-old", "c-now"]


def test_the_first_signal_breaks_off_and_the_second_kills():
    kills = []
    signals = Signals()
    signals.kill = lambda: kills.append("the node")
    with pytest.raises(KeyboardInterrupt):
        signals._handle(15, None)
    assert (signals.first, signals.is_urgent, kills) == (15, False, [])
    signals._handle(2, None)
    assert (signals.first, signals.is_urgent, kills) == (15, True, ["the node"])
