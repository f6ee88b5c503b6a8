"""Test that a container gets its secrets, and pin what docs/secrets.md says about the engines' files."""

import os

import pytest

from tests.integration.leaks import command_lines, files_below, holding

pytestmark = pytest.mark.full


def test_only_the_engine_writes_the_secret_of_a_container_to_disk(node, image):
    value = os.urandom(16).hex()
    node.client().set_secret("TOKEN", value)
    done = node.cli("submit", "--detach", "--image", image, "--secret", "TOKEN", "--", "sleep", "1000")
    assert "to the node's disk" in done.stderr
    job = done.stdout.strip()
    node.wait_replica(job, lambda replica: replica["pid"])
    assert node.cli("job", "exec", job, "--", "sh", "-c", "echo $TOKEN").stdout.strip() == value
    assert holding(value, files_below(node.home) | command_lines()) == []
    assert holding(value, files_below(node.engine.home)), "if this is no longer so, update the docs and the note"
