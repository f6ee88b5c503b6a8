"""Provide a shell whose commands talk to a scripted daemon."""

import pytest

pytest.register_assert_rewrite("tests.cli.commands.scripted_shell")


@pytest.fixture
def shell(tmp_path, snapshot):
    from tests.cli.commands.scripted_shell import Shell

    return Shell(tmp_path.resolve(), snapshot)
