"""`submit` takes a project's default only for a job that it concerns, and never fails because of that file."""

import pytest

from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.cli.jobs.project_defaults import with_project_defaults

TRAINING = {"command": ["true"], "gpus": 1}


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project/.git").mkdir(parents=True)
    (tmp_path / "project/pyproject.toml").write_text('[tool.gpulayer]\ntorchrun-variables = "pet"\n')
    (tmp_path / "other/.git").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def setting_of(**keys):
    return with_project_defaults(request_from_keys(TRAINING | keys)).spec.torchrun_variables


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, "pet"),
        ({"torchrun_variables": "all"}, "all"),
        ({"gpus": 0}, None),  # a cluster with older nodes would refuse the option
        ({"service": True}, None),
        ({"bundle": "../other"}, None),
    ],
)
def test_only_a_batch_with_gpus_and_that_projects_code_gets_the_default(project, keys, expected):
    assert setting_of(**keys) == expected


def test_the_project_is_where_the_code_is(project, monkeypatch):
    monkeypatch.chdir(project.parent / "other")
    assert [setting_of(), setting_of(bundle="~/project"), setting_of(workdir=str(project))] == [None, "pet", "pet"]


def test_a_deleted_directory_has_no_default(project, monkeypatch):
    (project / "gone").mkdir()
    monkeypatch.chdir(project / "gone")
    (project / "gone").rmdir()
    assert setting_of() is None


def test_a_wrong_setting_gets_a_warning(project, capsys):
    (project / "pyproject.toml").write_text('[tool.gpulayer]\ntorchrun-variables = "PET"\n')
    assert setting_of() is None
    problem = f'{project}/pyproject.toml: tool.gpulayer.torchrun-variables must be "all" or "pet"'
    assert capsys.readouterr().err == f"warning: the project's settings are ignored: {problem}\n"
