"""Ten harmless edits hold no waiting job, and each of ten edits to what the job loads does, in and outside Git."""

import os
import time

import pytest

from gpulayer.files.jobs.code_check import check_code
from gpulayer.files.jobs.code_guard import guarded, judged_changes
from gpulayer.files.jobs.code_record import named_files, record
from gpulayer.files.jobs.project import project_of
from tests.integration.run.repository import commit, git, write

COMMAND = ["python", "train.py", "--prompt=prompt.txt", "rows.csv", "--out", "mine.txt", "--db", "study.db"]
HARMLESS = (
    *("README.md", "paper/main.tex", "explore.ipynb", "table.csv", "metrics.json"),
    *("out/config.yaml", "exp1/config.json", "train.log", "study.db", "vocab.json"),
    # The job's own output, that of its predecessor, that of a sibling, and a new file.
    *("mine.txt", "rows.csv", "b.json", "new.py"),
)
LOADED = (
    *("train.py", "model.py", "pkg/layers/attention.py", "run.sh", "conf/base.yaml"),
    *("local.yaml", "private/settings.toml", "hparams.json", "labels.json", "prompt.txt"),
)
PROGRAMS = {
    "train.py": "import json\nlabels = json.load(open('labels.json'))\njson.load(open('vocab.json'))\n",
    "prep.py": "with open('vocab.json', 'w') as file: pass\njson.dump(settings, open(f'{out}/hparams.json', 'w'))\n",
}


def submitted(directory, command=COMMAND):
    root = str(directory)
    found = record(project_of(root), named_files(command, root, root), None, os.environ)
    return guarded(found, command, root, [["python", "prep.py", "-o", "rows.csv"]], os.environ)


def hold_text(found):
    return check_code(found, "python", os.environ).hold_text


@pytest.mark.parametrize("place", ["committed", "untracked", "outside Git"])
def test_only_an_edit_of_what_the_job_loads_holds_it(tmp_path, place):
    if place != "outside Git":
        commit(tmp_path, {".gitignore": "local.yaml\nprivate/\nout/\n"})
    files = dict.fromkeys((*HARMLESS[:-1], *LOADED, "exp1/model.safetensors"), "1") | PROGRAMS
    (commit if place == "committed" else write)(tmp_path, files)
    found = submitted(tmp_path)

    write(tmp_path, dict.fromkeys(HARMLESS, "2"))
    assert hold_text(found) == ""
    if place != "outside Git":
        commit(tmp_path, {})
        assert hold_text(found) == ""
    for path in LOADED:
        write(tmp_path, {path: files[path] + "\n# edit"})
        assert hold_text(found).endswith(f": {path}")
        (tmp_path / path).unlink()
        assert path in hold_text(found)
        write(tmp_path, {path: files[path]})
        assert hold_text(found) == ""


@pytest.mark.parametrize("in_git", [True, False])
def test_data_holds_nothing_only_if_it_has_changed_while_jobs_ran(tmp_path, in_git):
    of_jobs = ["a.txt", "best_params.json", "labels.json"]
    of_person = ["conf.py", "conf.yaml", "hparams.json", "local.yaml", "pkg/model.py", "prompt.txt"]
    files = dict.fromkeys((*of_jobs, *of_person), "1") | {"train.py": "load('labels.json', 'best_params.json')"}
    (commit if in_git else write)(tmp_path, files)
    found = submitted(tmp_path, ["python", "train.py", "a.txt", "prompt.txt"])
    changed = sorted((*of_jobs, *of_person))
    write(tmp_path, dict.fromkeys(changed, "2"))

    now = time.time()
    spans = [(now - 60, now + 60), (now - 60, now - 30), (now + 30, now + 60), None]
    judged = [judged_changes(found._replace(writing_utc=span), changed, os.environ) for span in spans]
    assert judged == [(of_person, of_jobs), *[(changed, [])] * 3]


@pytest.mark.parametrize("in_git", [True, False])
def test_an_ignored_directory_of_settings_holds_a_sweep_that_has_begun(tmp_path, in_git):
    (commit if in_git else write)(tmp_path, {".gitignore": "conf/\nconfigs/\nexp/\nhparam*/\n", "train.py": ""})
    of_person = ["conf/local.yaml", "configs/model/large.json"]
    of_jobs = ["conf/generated/k.py", "exp/0/config.json", "exp/config_0/metrics.json", "hparam_search/0/config.json"]
    write(tmp_path, dict.fromkeys((*of_person, *of_jobs), "1"))
    found = submitted(tmp_path, ["python", "train.py"])._replace(writing_utc=(time.time() - 60, time.time() + 60))
    write(tmp_path, dict.fromkeys((*of_person, *of_jobs), "2"))
    assert judged_changes(found, [*of_person, *of_jobs], os.environ) == (of_person, of_jobs)


def test_an_unrelated_job_may_append_to_a_table_and_rewrite_ignored_files(tmp_path):
    commit(tmp_path, {".gitignore": "exp/", "table.csv": "a\n"})
    write(tmp_path, {"exp/args.yaml": "1", "gen/k.py": "1"})
    found = submitted(tmp_path, ["python", "t.py", "--csv", "table.csv"])
    write(tmp_path, {"table.csv": "a\nb\n", "exp/args.yaml": "2", "gen/k.py": "2"})
    assert check_code(found, "python", os.environ).changed == ("exp/args.yaml", "gen/k.py", "table.csv")
    write(tmp_path, {"table.csv": "b\nb\n"})
    assert hold_text(found).endswith(": table.csv")


def test_a_staged_new_file_and_a_staged_edit_that_was_undone_hold_nothing(tmp_path):
    commit(tmp_path, {"a.py": "1"})
    found = submitted(tmp_path)
    write(tmp_path, {"a.py": "2", "b.py": "1"})
    git(tmp_path, "add", "-A")
    write(tmp_path, {"a.py": "1"})
    assert hold_text(found) == ""


def test_in_a_home_directory_other_projects_do_not_count(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    names = ["mine/train.py", "mine/model.py", "other/model.py"]
    write(tmp_path, dict.fromkeys(names, "1"))
    found = submitted(tmp_path, ["python", "mine/train.py"])
    write(tmp_path, dict.fromkeys(names[1:], "2"))
    assert hold_text(found).endswith(": mine/model.py")
