"""The fixtures of the core's tests, for those of the optional packages."""

from tests.cli.commands.conftest import shell  # noqa: F401
from tests.integration.conftest import cluster, daemon, daemon_of_module, make_daemon  # noqa: F401
