"""Start the user's own daemon on loopback, if nothing suggests that another one is meant.

The *own daemon* is an ordinary `gpulayer up` that `gpulayer run` starts in the background, so that a workstation needs
no setup. It outlives the command. It is not started inside a job, for a URL, or on a host that has a systemd unit or a
cluster's configuration.

    start_own_daemon      `run` or `token create --role agent` has found no daemon
    revive_own_daemon     a later command finds that it has died (revival.py)
    restart_own_daemon    `up --restart`, as after an upgrade
    stop_own_daemon       a restart, or `gpulayer systemd`, replaces it

`Connection.starting_daemon` returns the pid of any daemon that holds the directory's lock, whether it is starting or
ready.
"""

import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from gpulayer import __version__
from gpulayer.cli.connection import Connection
from gpulayer.cli.render import note
from gpulayer.cli.run.advice import account_setup
from gpulayer.cli.run.logout import cgroup_of, prepare_own_daemon
from gpulayer.cli.run.own_release import restart_command
from gpulayer.cli.run.own_scope import in_own_scope
from gpulayer.client.connecting.address import UnixSocket, is_loopback
from gpulayer.client.connecting.system_daemon import no_access
from gpulayer.client.internal import connect_as_account, transport_of
from gpulayer.client.sync import Client
from gpulayer.core.serving import conda_settings
from gpulayer.files.own_daemon_record import is_own_daemon, record_variables, recorded_variables
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.locations import (
    API_PORT,
    GATEWAY_PORT,
    OWN_LOG_NAME,
    PEER_PORT,
    UNIT_PATH,
    USER_SOCKET,
    config_home,
)
from gpulayer.node.config import Config, UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.node.last_start import needs_its_options
from gpulayer.runtime.host.environments import is_wsl
from gpulayer.runtime.process.child_env import without_users_modules

# A host with many GPUs takes a while to list them.
START_SECONDS_MAX = 90.0
POLL_SECONDS = 0.03
# At a start, a longer log begins again.
LOG_BYTES_MAX = 10 * 2**20
_LINES_SHOWN = 3
# What a daemon needs to find its settings, the hub and the package index. It gets no token of this shell.
_KEPT = frozenset(
    (
        *("HOME", "USER", "LOGNAME", "SHELL", "LANG", "TZ", "PYTHONPATH", "PATH", "LD_LIBRARY_PATH"),
        *("XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME", "XDG_RUNTIME_DIR", "DOCKER_HOST"),
        *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "HF_HOME", "HF_ENDPOINT"),
        *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "all_proxy", "no_proxy"),
        *("UV_DEFAULT_INDEX", "UV_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_FIND_LINKS", "UV_NATIVE_TLS"),
        *("UV_PYTHON_INSTALL_MIRROR", "UV_TORCH_BACKEND", "LLAMA_CPP_MIRROR"),
        *conda_settings.VARIABLES,
    )
)
_KEPT_PREFIXES = ("LC_", "GPULAYER_", "HF_HUB_", "PIP_")
_NOT_KEPT = ("GPULAYER_TOKEN", "HF_HUB_OFFLINE")
# These differ between two logins or two commands, without any harm.
_VARYING_PREFIXES = ("LC_", "LANG", "SHELL", "XDG_RUNTIME_DIR", "PYTHONPATH", "GPULAYER_")


def start_own_daemon(client: Client, connection: Connection, absence: Unreachable) -> None:
    """Return once the client's daemon responds. Raises `absence`, with a fitting hint, if none may be started."""
    address = transport_of(client).address
    has_url = connection.url or (os.environ.get("GPULAYER_URL") and not connection.data_dir)
    is_inside_job = "GPULAYER_JOB_ID" in os.environ
    if not isinstance(address, UnixSocket) or address.path == USER_SOCKET or has_url or is_inside_job:
        raise absence
    if no_access(address.path) is not None:
        absence.hint = account_setup()
        raise absence
    data_dir = Path(address.path).parent
    if connection.starting_daemon() is not None:
        _wait_until_ready(client, connection, None, data_dir)
        return
    variables = _variables_for_automatic_start(data_dir)
    if hint := _other_way_to_start(_config(connection, variables), data_dir):
        absence.hint = hint
        raise absence
    if (pid := _start(connection, data_dir, variables)) is not None:
        _announce("started your own daemon on loopback", pid, data_dir)


def revive_own_daemon(connection: Connection, data_dir: Path) -> None:
    """Start the daemon that a crash or a reboot has ended, unless the host has been set up differently since."""
    is_member = (data_dir / "cluster.json").exists()  # not after `gpulayer leave`
    # A container that shares the directory can reach the daemon without seeing its process.
    if not is_member or connect_as_account(str(data_dir)).ready():
        return
    variables = _variables_for_automatic_start(data_dir)
    if _other_way_to_start(_config(connection, variables), data_dir):
        return
    if (pid := _start(connection, data_dir, variables)) is not None:
        note(f"gpulayer: started your own daemon again, after a reboot or a crash; `kill {pid}` stops it")
        if advice := variables_advice(data_dir):
            note(f"note: {advice}")


def variables_advice(data_dir: Path) -> str:
    """Name the own daemon's variables that differ from this shell's, or return an empty string.

    The values are not shown, because a proxy's address may have a password.
    """
    earlier = recorded_variables(data_dir)
    if earlier is None or "GPULAYER_JOB_ID" in os.environ:
        return ""
    current = daemon_environment(os.environ)
    compared = (name for name in earlier | current if not name.startswith(_VARYING_PREFIXES))
    names = ", ".join(sorted(name for name in compared if earlier.get(name) != current.get(name)))
    advice = f"`{restart_command(data_dir)}` gives it this shell's, and keeps its jobs"
    return f"your own daemon has kept other values of {names}; {advice}" if names else ""


def restart_own_daemon(given_data_dir: str | None) -> None:
    """Replace the daemon that `run` has started by one of this release, or start one if none runs."""
    if "GPULAYER_JOB_ID" in os.environ:
        raise Refused("a daemon cannot be restarted from inside a job", hint="run this command in your own shell")
    variables = daemon_environment(os.environ)
    config = _config(Connection(data_dir=given_data_dir), variables)
    data_dir = config.data_dir.absolute()
    connection = Connection(data_dir=str(data_dir))
    with suppress(OSError):
        if data_dir.stat().st_uid != os.geteuid():
            raise Refused(f"{data_dir} belongs to another user", hint="run this command as that user")
    pid = connection.starting_daemon()
    hint = _other_way_to_start(config, data_dir)
    if pid is not None and not is_own_daemon(pid, data_dir):
        message = f"the daemon of {data_dir} (pid {pid}) was not started by gpulayer run"
        raise Refused(message, hint=f"stop it first; {hint or 'then start it as before'}")
    if hint:
        raise Refused("--restart is only for a daemon that gpulayer run would start", hint=hint)
    stop_own_daemon(str(data_dir))
    if pid is not None and connection.starting_daemon() == pid:
        raise Refused(f"your own daemon (pid {pid}) has not stopped", hint=f"see {data_dir / OWN_LOG_NAME}")
    if (started := _start(connection, data_dir, variables)) is not None:
        _announce(f"started your own daemon, as gpulayer {__version__}", started, data_dir)


def stop_own_daemon(data_dir: str) -> None:
    """Make way for another daemon, if the directory's is one that `run` has started. Its jobs keep running."""
    connection = Connection(data_dir=data_dir)
    pid = connection.starting_daemon()
    if pid is None or not is_own_daemon(pid, Path(data_dir)):
        return
    with suppress(OSError):
        os.kill(pid, signal.SIGTERM)
        note(f"stopping the daemon that gpulayer run has started (pid {pid}); its jobs keep running")
        deadline = time.monotonic() + START_SECONDS_MAX
        while connection.starting_daemon() == pid and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)


def _variables_for_automatic_start(data_dir: Path) -> dict[str, str]:
    """After a crash or a reboot, return the earlier daemon's variables, because this command may come from cron."""
    current = daemon_environment(os.environ)
    earlier = recorded_variables(data_dir)
    if earlier is None:
        return current
    # The daemon must be the same installation of gpulayer as this command, which may have moved since.
    earlier.pop("PYTHONPATH", None)
    if "PYTHONPATH" in current:
        earlier["PYTHONPATH"] = current["PYTHONPATH"]
    return earlier


def _config(connection: Connection, variables: Mapping[str, str]) -> Config:
    return load_config(UpOptions(data_dir=connection.data_dir), variables, uid=os.getuid())


def _start(connection: Connection, data_dir: Path, variables: dict[str, str]) -> int | None:
    """Return the new daemon's pid once it responds, or None if another command has started it."""
    try:
        data_dir.mkdir(0o700, parents=True, exist_ok=True)
        with _open_log(data_dir) as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)  # its holder waits for at most START_SECONDS_MAX
            process = None
            if not connection.starting_daemon():
                record_variables(data_dir, variables)
                process = _spawn(data_dir, variables | _port_overrides(_config(connection, variables)))
            _wait_until_ready(connect_as_account(str(data_dir)), connection, process, data_dir)
    except OSError as error:
        hint = "set GPULAYER_DATA_DIR to a directory on a local disk that you can write to"
        raise GpulayerError(f"cannot start a daemon in {data_dir}: {error.strerror}", hint=hint) from None
    return None if process is None else process.pid


def _announce(what: str, pid: int, data_dir: Path) -> None:
    unit = "gpulayer systemd --user --now" if os.geteuid() else "gpulayer systemd --now"
    note(f"gpulayer: {what}; its log is {data_dir / OWN_LOG_NAME}")
    if is_wsl():
        note(f"gpulayer: `kill {pid}` stops it; until then it keeps WSL running, which a systemd unit would not")
    else:
        note(f"gpulayer: `kill {pid}` stops it, and `{unit}` keeps it across reboots")


def _other_way_to_start(config: Config, data_dir: Path) -> str:
    """Return how to start the daemon that this host is set up for, or an empty string if there is none."""
    if os.path.lexists(f"{config_home(os.environ)}/systemd/user/gpulayer.service"):
        return "start its unit: systemctl --user start gpulayer"
    if os.path.lexists(UNIT_PATH):
        return "start its unit: sudo systemctl start gpulayer"
    if config.data_dir.resolve() != data_dir.resolve():
        return f"the configuration has another data directory; add --data-dir {config.data_dir}"
    if config.seeds or not is_loopback(config.bind):
        return "this host is configured for a cluster; start its daemon with gpulayer up"
    if needs_its_options(data_dir):
        return "start it as before: gpulayer up, with the same options"
    return ""


def daemon_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Leave out the active environment and the choice of GPUs, because the daemon serves every later project too."""
    kept = {name: value for name, value in environ.items() if name in _KEPT or name.startswith(_KEPT_PREFIXES)}
    for name in _NOT_KEPT:
        kept.pop(name, None)
    for name in ("PATH", "LD_LIBRARY_PATH", "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        entries = [entry for entry in kept.pop(name, "").split(os.pathsep) if _is_of_the_host(entry)]
        if entries:
            kept[name] = os.pathsep.join(entries)
    if kept.get("GPULAYER_CONFIG"):
        kept["GPULAYER_CONFIG"] = os.path.abspath(os.path.expanduser(kept["GPULAYER_CONFIG"]))
    return without_users_modules(kept)


def _is_of_the_host(path: str) -> bool:
    return os.path.isabs(path) and not any(is_environment(str(parent)) for parent in Path(path).parents)


def _port_overrides(config: Config) -> dict[str, str]:
    """Move off the default ports that are taken, as by a colleague's own daemon. The locks on the GPUs are shared."""
    ports = {
        "GPULAYER_API_PORT": (config.api_port, API_PORT),
        "GPULAYER_PEER_PORT": (config.peer_port, PEER_PORT),
        "GPULAYER_GATEWAY_PORT": (config.gateway.port, GATEWAY_PORT),
    }
    # The gateway's worker outlives its daemon, so its own port says nothing.
    if config.api_port != API_PORT or (_is_free(API_PORT) and _is_free(PEER_PORT)):
        return {}
    return {name: "0" for name, (port, default) in ports.items() if port == default}


def _is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def _open_log(data_dir: Path) -> BinaryIO:
    return open(os.open(data_dir / OWN_LOG_NAME, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab")


def _spawn(data_dir: Path, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    program = [os.path.abspath(sys.argv[0])] if getattr(sys, "frozen", False) else [sys.executable, "-m", "gpulayer"]
    with suppress(OSError):  # after taskset, the daemon and all later jobs would have only those CPUs
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    command = [*program, "up", "--data-dir", str(data_dir)]
    cgroup = cgroup_of(os.getpid())
    leaves_session = prepare_own_daemon(cgroup)
    command = in_own_scope(command, environment, cgroup=cgroup, uid=os.geteuid(), leaves_session=leaves_session)
    with _open_log(data_dir) as log:  # opened again, so that the daemon does not inherit the lock
        if log.tell() > LOG_BYTES_MAX:
            log.truncate(0)
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            env=environment,
            start_new_session=True,
        )


def _wait_until_ready(
    client: Client, connection: Connection, process: subprocess.Popen[bytes] | None, data_dir: Path
) -> None:
    """`process` is None if somebody else has started the daemon."""
    log = data_dir / OWN_LOG_NAME
    deadline = time.monotonic() + START_SECONDS_MAX
    while not client.ready():
        is_starting = (process is not None and process.poll() is None) or connection.starting_daemon() is not None
        if is_starting and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            continue
        if process is None:
            raise Unreachable(f"the daemon of {data_dir} has not become ready", hint="see gpulayer doctor")
        with suppress(OSError):
            for line in log.read_text(errors="replace").splitlines()[-_LINES_SHOWN:]:
                note(f"  {line}")
        raise Unreachable("your own daemon did not start", hint=f"see {log}, or gpulayer doctor")
