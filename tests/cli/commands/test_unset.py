"""`job update --unset` names a whole option, or one entry of it."""

import pytest

from gpulayer.cli.commands.updates import _changes


@pytest.mark.parametrize("unset", [("env", "env.A"), ("env.A", "env"), ("env", "env")])
def test_resetting_all_variables_includes_each_of_them(unset):
    assert _changes({}, unset) == {"env": None}
