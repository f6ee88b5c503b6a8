"""One daemon for each test file."""

from tests.client.conftest import daemon  # noqa: F401
