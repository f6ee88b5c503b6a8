"""A prefix for a command that must obey the modes of files, also when root runs the tests."""

from tests.root import IS_ROOT

UNPRIVILEGED = ["setpriv", "--bounding-set=-dac_override"] if IS_ROOT else []
