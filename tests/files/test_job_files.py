"""Job files and env files as people write and save them."""

from pathlib import Path
from typing import Any

import pytest

from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.job import JobSpec

SAVED_AS = {
    "bom": lambda text: b"\xef\xbb\xbf" + text.encode(),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("IN_SHELL", "from the shell")
    monkeypatch.chdir(tmp_path)


def written(name: str, content: str | bytes) -> str:
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    return name


def env_of(content: str | bytes) -> dict[str, str]:
    return dict(request_from_keys({"command": ["ls"], "env_file": [written("a.env", content)]}).spec.env)


def job_of(content: str | bytes, **flags: Any) -> JobSpec:
    return request_from_keys(with_file(written("job.toml", content), flags)).spec


@pytest.mark.parametrize("save", SAVED_AS.values(), ids=SAVED_AS)
def test_a_byte_order_mark_and_line_endings_change_nothing(save: Any) -> None:
    assert env_of(save('A=1\nB="x\ny"\n')) == {"A": "1", "B": "x\ny"}
    assert job_of(save('command = ["sh", "-c", """a\nb"""]\n')).argv == ("sh", "-c", "a\nb")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_wide_encoding_is_refused(encoding: str) -> None:
    for read in (env_of, job_of):
        with pytest.raises(InvalidRequest, match="not UTF-8"):
            read("A=1\n".encode(encoding))


def test_an_endless_file_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="larger than"):
        with_file("/dev/zero", {})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("A=small  # too slow\nB=a#b\nC= # none\n", {"A": "small", "B": "a#b", "C": ""}),
        ('A = small\nB = "first try"\n', {"A": "small", "B": "first try"}),
        ("export A=small\n", {"A": "small"}),
        ("A=/data\nB=${A}/cache\nA=${A}2\n", {"A": "/data2", "B": "/data/cache"}),
        ("A=${NOWHERE:-x}\nB=\nC=${B:-y}\n", {"A": "x", "B": "", "C": "y"}),
        ("IN_SHELL\nA=${IN_SHELL}!\n", {"IN_SHELL": "from the shell", "A": "from the shell!"}),
        ("A='${NOWHERE} $HOME'\nB=pa$$w0rd$x\n", {"A": "${NOWHERE} $HOME", "B": "pa$$w0rd$x"}),
    ],
)
def test_an_env_file_has_the_usual_syntax(text: str, expected: dict[str, str]) -> None:
    assert env_of(text) == expected


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('B="hunter2', ""),
        ('B="x" hunter2', ""),
        ("B: hunter2", ""),
        ("hunter2", ""),
        ("'hunter2 x'=1", ""),
        ("B=hunter2${NOWHERE}", "NOWHERE"),
        ("B=hunter2${IN_SHELL:-x}", "IN_SHELL"),
        ("B=hunter2$A/cache", "$A"),
        ("B=${A:?hunter2}", "B"),
        ("B=${hunter2 x}", "B"),
        ("B=hunter2\xe9", "UTF-8"),
    ],
)
def test_an_env_file_error_names_the_line_and_no_value(line: str, named: str) -> None:
    with pytest.raises(InvalidRequest, match="line 4") as caught:
        env_of(f"A=1\n\n\n{line}\nC=2\n".encode("latin-1"))
    assert named in caught.value.message
    assert "hunter2" not in caught.value.message + caught.value.hint


def test_expansion_is_bounded_in_size() -> None:
    with pytest.raises(InvalidRequest, match="128 KiB"):
        env_of("A=x\n" + "A=${A}${A}\n" * 25)


def test_the_command_line_overrides_the_job_file() -> None:
    written("low.env", "A=1\nB=1\nC=1\nD=1\n")
    job = 'command = ["ls"]\nenv-file = "low.env"\n[env]\nB = "2"\nC = "2"\nD = "2"\n'
    spec = job_of(job, env_file=[written("high.env", "C=3\nD=3\n")], env=["D=4"])
    assert dict(spec.env) == {"A": "1", "B": "2", "C": "3", "D": "4"}


@pytest.mark.parametrize("line", ['timeout = "2h"', 'gpu-memory = "24GiB"', "gpus = 1", 'command = ["ls"]'])
def test_a_job_key_below_the_env_table_is_refused(line: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        job_of(f'[env]\nMODEL = "small"\n\n{line}\n', command=["ls"])
    assert "above [env]" in caught.value.hint


def test_an_inline_table_may_name_a_variable_like_a_job_key() -> None:
    assert job_of('command = ["ls"]\nenv = { timeout = "2h" }').env == (("timeout", "2h"),)


def test_a_job_key_below_the_labels_table_gets_a_note(capsys: pytest.CaptureFixture[str]) -> None:
    assert job_of('command = ["ls"]\n[labels]\ndisk = "ssd"').requirements.labels == (("disk", "ssd"),)
    assert "above [labels]" in capsys.readouterr().err


def test_numbers_and_booleans_keep_their_spelling() -> None:
    spec = job_of('command = ["sleep", 1]\ngpus = 0.50\n[env]\nN = 4\nPY = 3.10\nLR = 1e-4\nON = true\n')
    assert (spec.argv, spec.requirements.gpus_milli) == (("sleep", "1"), 500)
    assert dict(spec.env) == {"N": "4", "PY": "3.10", "LR": "1e-4", "ON": "true"}


def test_versions_and_durations_need_no_quotes() -> None:
    spec = job_of('command = ["ls"]\ngpus = 1\ncuda = 12.10\ntimeout = 01:30:00')
    assert spec == job_of('command = ["ls"]\ngpus = 1\ncuda = "12.10"\ntimeout = "90m"')


@pytest.mark.parametrize(
    ("line", "cause"), [("```toml", "Markdown"), ("a = “b”", "typographic"), ("a =\xa01", "space")]
)
def test_a_syntax_error_from_pasting_names_its_cause(line: str, cause: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        job_of(f"{line}\n")
    assert cause in caught.value.hint


@pytest.mark.parametrize("text", ['env = "A=hunter2"', '[env]\nA = ["hunter2"]', 'env = [["hunter2"]]'])
def test_a_job_file_error_shows_no_variable_value(text: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        job_of(f'command = ["ls"]\n{text}')
    assert "hunter2" not in caught.value.message + caught.value.hint


def test_every_path_in_a_job_file_expands_the_home_directory(tmp_path: Path) -> None:
    written("a.env", "A=1")
    written("job.toml", 'command = ["~/run", "~/text"]\nworkdir = "~/w"\nenv-file = "~/a.env"')
    spec = request_from_keys(with_file("~/job.toml", {})).spec
    assert (spec.argv, spec.workdir, spec.env) == ((f"{tmp_path}/run", "~/text"), f"{tmp_path}/w", (("A", "1"),))


def test_an_export_of_several_variables_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="line 1: one export sets several"):
        env_of("export A=1 B=2\n")
    assert env_of('export A="1 B=2"\nC=--opt key=1\n') == {"A": "1 B=2", "C": "--opt key=1"}


def test_only_submit_takes_the_times_of_a_job_file(tmp_path):
    (file := tmp_path / "job.toml").write_text('command = ["true"]\ncron = "@daily"\n')
    with pytest.raises(InvalidRequest, match="cron is only for gpulayer submit"):
        with_file(str(file), {})
    assert with_file(str(file), {}, takes_times=True)["cron"] == "@daily"
