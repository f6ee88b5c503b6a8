"""No log shows what a record names as its secrets."""

import subprocess
import sys
from typing import ClassVar

from gpulayer.client.connecting.address import Trust
from gpulayer.client.connecting.connection_routes import Route
from gpulayer.client.connecting.logins import Login
from gpulayer.model.redaction import WithSecrets


class Door(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("code",)

    name: str
    code: str


def test_the_text_of_a_record_leaves_its_secrets_out_also_inside_of_others() -> None:
    assert repr((Door(name="front", code="4711"),)) == "(Door(name='front'),)"


def test_what_the_command_line_keeps_of_a_login_has_secrets_that_are_fields() -> None:
    hidden = {kind.__name__: set(kind.secrets) for kind in (Trust, Login, Route)}
    assert hidden == {"Trust": {"ca_pem", "token"}, "Login": {"ca_pem", "token"}, "Route": {"headers"}}
    assert all(set(kind.secrets) <= set(kind.__struct_fields__) for kind in (Trust, Login, Route))


def test_a_daemon_has_no_rich_whose_tracebacks_show_every_variable() -> None:
    for first in ("gpulayer.runtime.observe.without_rich, gpulayer.node.startup", "gpulayer.optional.local.node"):
        code = f"import {first}, sys; print('rich' in sys.modules)"
        told = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
        assert told.stdout == "False\n", first
