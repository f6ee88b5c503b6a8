"""`job cp` to links, pipes and its own source. These tests use links of their own, and never the host's /dev."""

import os
import stat

import pytest

from tests.integration.running import UNTIL_GO

pytestmark = pytest.mark.shared_daemon


def test_a_running_commands_files_are_not_replaced_by_copies_of_themselves(project, daemon):
    project.queue("--name", "train", "sh", "-c", f"mkdir out; exec >out/log; echo one; {UNTIL_GO}; echo two")
    project.wait_file("out/log")
    for arguments in (["train:out", "."], ["out", "train:."]):
        code, _, errors = project.cli("job", "cp", *arguments)
        assert (code, "is the same file" in errors) == (5, True), errors
    assert project.cli("job", "cp", "train:out", "snapshot")[0] == 0
    project.go()
    daemon.wait_ended("train")
    assert (project.directory / "out/log").read_text() == "one\ntwo\n"
    assert sorted(os.listdir(project.directory)) == ["go", "out", "snapshot"]


@pytest.fixture
def result(project, daemon):
    """A file of an ended job, and a link like /dev/stdout."""
    job = daemon.batch(["sh", "-c", "mkdir out; seq 100000 >out/numbers"])
    daemon.wait_ended(job)
    (project.directory / "stdout").symlink_to("/proc/self/fd/1")
    return f"{job}:out/numbers"


NUMBERS = "".join(f"{number}\n" for number in range(1, 100001)).encode()


def test_a_link_to_a_file_is_replaced_and_that_file_stays(project, result):
    (project.directory / "v1").write_text("first")
    (latest := project.directory / "latest").symlink_to("v1")
    code, _, errors = project.cli("job", "cp", result, "latest")
    assert (code, (project.directory / "v1").read_text()[:9], latest.read_bytes() == NUMBERS) == (0, "first", True)
    assert "latest' (to 'v1')" in errors


def test_an_upload_replaces_a_link_to_a_file_and_follows_a_link_to_a_directory(project, daemon):
    script = f"mkdir v1; echo first >v1/model; ln -s v1 best; ln -s model v1/latest; echo >made; {UNTIL_GO}"
    project.queue("--name", "links", "sh", "-c", script)
    project.wait_file("made")
    (project.directory / "new").write_text("second")
    code, _, errors = project.cli("job", "cp", "new", "links:best/latest")
    assert (code, "latest' (to 'model')" in errors) == (0, True), errors
    assert project.cli("job", "cp", "new", "links:best")[0] == 0
    project.go()
    daemon.wait_ended("links")
    found = {each.name: each.read_text() for each in (project.directory / "v1").iterdir()}
    assert found == {"model": "first\n", "latest": "second", "new": "second"}


@pytest.mark.full
def test_a_link_to_a_descriptor_of_another_process_is_written_to(project, result):
    (project.directory / "open").write_bytes(NUMBERS + b"longer")
    with open(project.directory / "open", "rb") as file:
        (link := project.directory / "theirs").symlink_to(f"/proc/{os.getpid()}/fd/{file.fileno()}")
        assert project.cli("job", "cp", result, "theirs")[0] == 0
        assert (file.read() == NUMBERS, link.is_symlink()) == (True, True)


def test_a_file_goes_to_standard_output(project, result):
    for destination in ("-", "stdout"):
        assert project.cli("job", "cp", result, destination) == (0, NUMBERS, "")
    assert (os.listdir(project.directory), (project.directory / "stdout").is_symlink()) == (["stdout"], True)


@pytest.mark.full
@pytest.mark.parametrize("destination", ["-", "stdout"])
def test_standard_output_may_be_a_file_that_the_shell_appends_to(project, result, destination):
    with open(project.directory / "all", "ab", buffering=0) as file:
        file.write(b"before\n")
        assert project.cli("job", "cp", result, destination, stdout=file)[0] == 0
        file.write(b"after\n")
    assert (project.directory / "all").read_bytes() == b"before\n" + NUMBERS + b"after\n"


@pytest.mark.full
def test_a_named_pipe_gets_the_bytes_and_stays_a_pipe(project, result):
    os.mkfifo(pipe := project.directory / "pipe")
    process = project.start("job", "cp", result, "pipe")
    assert (pipe.read_bytes() == NUMBERS, process.wait(60), stat.S_ISFIFO(pipe.lstat().st_mode)) == (True, 0, True)


@pytest.mark.full
def test_a_reader_that_leaves_ends_the_copy_quietly(project, result):
    process = project.start("job", "cp", result, "-")
    assert process.stdout.readline() == b"1\n"
    process.stdout.close()
    assert (process.wait(60), process.stderr.read()) == (141, b"")


@pytest.mark.parametrize("destination", ["-", "stdout"])
def test_what_does_not_fit_in_one_stream_is_refused(project, result, destination):
    job = result.partition(":")[0]
    for arguments in ([f"{job}:out"], [f"{job}.*:out/numbers"], [result, "--json"]):
        code, output, errors = project.cli("job", "cp", *arguments, destination)
        assert (code, output) == (2, b""), errors
    assert os.listdir(project.directory) == ["stdout"]


@pytest.mark.full
def test_a_file_named_like_standard_output_can_still_be_written(project, result):
    assert project.cli("job", "cp", result, "./-")[:2] == (0, b"")
    assert (project.directory / "-").read_bytes() == NUMBERS
