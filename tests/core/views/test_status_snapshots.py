"""Show the whole status of every state and reason, as `job status` prints it and as JSON, in __snapshots__.

After a change, run pytest on this file with `--snapshot-update`, and read the difference as a user would.
"""

import json
from contextlib import redirect_stdout
from io import StringIO
from types import SimpleNamespace

import pytest
from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode

from gpulayer.cli import render
from gpulayer.cli.jobs.job_report import print_reason, print_status
from gpulayer.core.views.hints import with_hint
from gpulayer.core.views.status_types import JOB_STATES
from gpulayer.model.reasons import catalog
from gpulayer.wire.api.jobs import reason_to_json
from tests.core.views.example_jobs import JOBS, Example, with_reason
from tests.core.views.example_reasons import EXAMPLES, NOW


class TextFile(SingleFileSnapshotExtension):
    file_extension = "txt"
    _write_mode = WriteMode.TEXT


@pytest.fixture
def snapshot(snapshot, monkeypatch):
    clock = SimpleNamespace(time=lambda: NOW, gmtime=render.time.gmtime, strftime=render.time.strftime)
    monkeypatch.setattr(render, "time", clock)
    return snapshot.use_extension(TextFile)


def printed(function, *arguments):
    with redirect_stdout(StringIO()) as output:
        function(*arguments)
    return output.getvalue()


def leaves(value, path=""):
    if isinstance(value, dict) and value:
        return {at: leaf for key, each in value.items() for at, leaf in leaves(each, f"{path}.{key}").items()}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return {at: leaf for index, each in enumerate(value) for at, leaf in leaves(each, f"{path}[{index}]").items()}
    return {path: json.dumps(value, ensure_ascii=False)}


def running(name):
    return Example(name).placed().ready().status()


def section(title, status, usual):
    """The JSON has more than 100 keys, so only those stand here that differ from the JSON of a running job."""
    changed = [f"    {path} = {value}\n" for path, value in leaves(status).items() if usual.get(path) != value]
    text = printed(print_status, status, len(status["replicas"]))
    return f"=== {title}\n{text}\n{''.join(changed)}\n"


def states_of(example):
    return example.in_states or catalog.KINDS[example.reason.code].states


def test_every_state_of_every_reason_has_an_example():
    shown = {(example.reason.code, state) for example in EXAMPLES for state in states_of(example)}
    assert shown == {(kind.code, state) for kind in catalog.KINDS.values() for state in kind.states}


def test_every_state_of_a_job_has_an_example():
    assert {build().status()["state"] for build in JOBS.values()} == set(JOB_STATES)


@pytest.mark.parametrize("name", ["train", "web"])
def test_the_whole_json_of_a_running_job(name, snapshot):
    assert json.dumps(running(name), indent=2) + "\n" == snapshot


def test_each_state_of_a_job(snapshot):
    usual = {name: leaves(running(name)) for name in ("train", "web")}
    statuses = {title: build().status() for title, build in JOBS.items()}
    assert "".join(section(title, status, usual[status["name"]]) for title, status in statuses.items()) == snapshot


@pytest.mark.parametrize("subject", catalog.SUBJECTS, ids=lambda subject: subject.__name__.rpartition(".")[2])
def test_each_state_of_a_reason(subject, snapshot):
    usual = {name: leaves(running(name)) for name in ("train", "web")}
    codes = [kind.code for kind in catalog.declared_in(subject)]
    sections = []
    for example in (each for each in EXAMPLES if each.reason.code in codes):
        for state in states_of(example):
            title = f"{example.reason.code}, {state}"
            if state == "job":
                shown = reason_to_json(with_hint(example.reason, example.job))
                sections.append(f"=== {title}\n{printed(print_reason, shown, '')}\n    {json.dumps(shown)}\n\n")
            else:
                status = with_reason(example.job, example.reason, state).status()
                sections.append(section(title, status, usual[example.job]))
    assert "".join(sections) == snapshot
