"""Name the daemon's proxy and CA settings that notebooks under other accounts do not get."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from gpulayer.core.serving.notebook_network import lacking_settings
from gpulayer.model.nodes.finding import Finding
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.runtime.process.account_lookup import switch_error

_HINT = (
    "if their %pip install needs these, add them under [env] in the configuration; "
    "every job can read [env], so leave out any password"
)


def check_notebook_network(options: UpOptions, daemon_pid: int, *, creates_accounts: bool) -> Iterator[Finding]:
    if sys.platform != "linux" or switch_error():
        return  # every notebook runs under the daemon's account
    settings = lacking_settings(_environment_of(daemon_pid), {})
    if not settings:
        return
    # `inherit_env` selects from the daemon's variables, which sudo does not give to this command.
    config = load_config(options, {**os.environ, **settings}, uid=os.getuid())
    names = sorted(lacking_settings(settings, dict(config.env)))
    if not names:
        return
    text = f"notebooks under other accounts than the daemon's do not get its {', '.join(names)}"
    # Without one of these settings, the daemon may well have a single user.
    expects_accounts = creates_accounts or config.accounts.run_as or config.accounts.fallback_account
    yield Finding("proxy", "warning" if expects_accounts else "ok", text, _HINT)


def _environment_of(pid: int) -> dict[str, str]:
    try:
        entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return {}  # the daemon has just exited, or belongs to another account
    pairs = (os.fsdecode(entry).partition("=") for entry in entries)
    return {name: value for name, _, value in pairs}
