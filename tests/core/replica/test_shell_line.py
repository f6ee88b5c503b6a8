"""A command line has the steps that a shell would run."""

import pytest

from gpulayer.core.replica.shell_line import read


@pytest.mark.parametrize(
    ("script", "steps"),
    [
        ('python a.py "" --port 1', [("python", "a.py", "", "--port", "1")]),
        ('echo "&" b', [("echo", "&", "b")]),
        ('echo "a #b"; x', [("echo", "a #b"), ("x",)]),
        ("cat <<END\nsudo reboot\nEND\nx", [("cat",), ("x",)]),
        ("timeout -s KILL 5 vllm", [("vllm",)]),
        ("timeout 5 R -f a.R", [("R", "-f", "a.R")]),
        ('x --port "${PORT:-1}" $(y 2)', [("y", "2"), ("x", "--port", "${PORT:-1}", "$(y 2)")]),
    ],
)
def test_quotes_and_wrappers_are_read_as_a_shell_reads_them(script, steps):
    assert [step.words for step in read(["sh", "-c", script]).steps] == steps


@pytest.mark.parametrize(
    ("shell", "script"),
    [
        ("fish", "set -x N (nproc); vllm serve 'a;b' 2>&1"),
        ("fish", "if test -d x; cd x; end; vllm serve 'a;b'"),
        ("zsh", "ls *.json(N)\nvllm serve 'a;b'"),
        ("sh", "true && " * 70 + "vllm serve 'a;b'"),
        ("sh", "for x in $(vllm serve 'a;b'); do true; done"),
    ],
    ids=lambda text: text[:20],
)
def test_a_program_is_found_beside_unusual_syntax(shell, script):
    assert ("vllm", "serve", "a;b") in [step.words for step in read([shell, "-c", script]).steps]


def test_the_deepest_command_that_is_parsed_raises_nothing():
    script = "(" * 22 + "a" + ("&&a" * 58 + ")") * 22
    assert len(read(["sh", "-c", script]).steps) == 1 + 58 * 22
