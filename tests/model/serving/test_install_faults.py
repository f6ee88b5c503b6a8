"""Which failed installations from conda-forge make a model try another build."""

import pytest

from gpulayer.model.serving.fallback import install_fault


@pytest.mark.parametrize(("code", "step"), [("install_failed", "mirrors"), ("disk_full", "free 3 GiB")])
def test_a_lasting_failure_rules_out_the_channel_and_names_its_remedy(code, step):
    fault = install_fault(code, "no luck")
    assert (fault.text, fault.is_of_conda_forge) == ("no luck", True)
    assert step in fault.step


def test_a_failure_that_may_pass_is_no_fault_of_the_build():
    assert install_fault("unreachable", "no luck") is None
