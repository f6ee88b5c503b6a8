"""gpulayer systemd: configure this host, install the daemon's unit, and start it."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypeAlias
lazy import grp
lazy import pwd

from cyclopts import Parameter
lazy import tomlkit

from gpulayer.cli.help.declaration import Help
from gpulayer.cli.render import note, print_line
from gpulayer.cli.systemd_unit import option_in, own_command, unit_text
from gpulayer.files.atomic import NewFile
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied
from gpulayer.model.locations import CONFIG_PATH, UNIT_PATH, config_home, default_data_dir, user_config_path
from gpulayer.model.units import format_duration, parse_duration
from gpulayer.system.host import needs_linux
lazy from gpulayer.cli.run.own_daemon import stop_own_daemon
lazy from gpulayer.node.config import Config, UpOptions
lazy from gpulayer.node.config_loader import load_config
lazy from gpulayer.node.config_sources import read_sources
lazy from gpulayer.node.startup import set_state_aside
lazy from gpulayer.runtime.host.environments import check_selinux, is_wsl
lazy from gpulayer.runtime.process.account_lookup import AccountSettings, NoAccount, account_of

# Longer than the unit's TimeoutStopSec and TimeoutStartSec together.
SYSTEMCTL_SECONDS_MAX = 180
# systemd ends the whole shutdown after this long.
SHUTDOWN_SECONDS_MAX = 1800
JOURNAL_LINES = 6
# The home of a new run_as account is here, because /home is often shared and its uid differs between hosts.
HOMES = "/var/lib"

_Saved: TypeAlias = tuple[str, int]
"""The text and mode of a file."""


@Help(
    examples={
        "Start the first host.": "gpulayer systemd --now --bind 0.0.0.0",
        "Join its cluster.": "gpulayer systemd --now --bind 0.0.0.0 --join 10.0.0.5 --token-file join.token",
        "Only show the unit.": "gpulayer systemd --print",
    },
    common_options="--now --bind --join --token-file --run-as --user",
    sections={
        "Install the unit": "--now --user --print --data-dir --config",
        "Configure the daemon": "--bind --advertise --join --token-file --name --run-as --abandon-state",
    },
)
def systemd(
    *,
    now: bool = False,
    user: bool = False,
    print: bool = False,
    bind: str | None = None,
    advertise: str | None = None,
    join: Annotated[tuple[str, ...], Parameter(name="--join")] = (),
    token_file: str | None = None,
    name: str | None = None,
    run_as: str | None = None,
    data_dir: str | None = None,
    config: str | None = None,
    abandon_state: bool = False,
) -> None:
    """Install the daemon's systemd unit, and with --now start it.

    --bind, --advertise, --join, --name and --run-as are saved in the configuration file, whose other settings stay.
    With --print, they are written into the unit instead. An installed unit keeps its --data-dir and --config.

    Parameters
    ----------
    now
        Enable the unit, start or restart it, and wait until the daemon is ready.
    user
        Install a unit for this user's service manager, which does not need root.
    print
        Print the unit and change nothing.
    bind
        The address to listen on; 0.0.0.0 or :: for all. Default: 127.0.0.1.
    advertise
        The address at which other hosts reach this one.
    join
        A node of the cluster to join. Repeatable.
    token_file
        A file that holds the join token, or /dev/stdin. It is copied next to the configuration until the node has
        joined.
    name
        This node's name. Default: the host name.
    run_as
        Run the jobs of the roles admin and submit as this Unix account instead of root. It is created if it is missing.
    data_dir
        The data directory to write into the unit. Default: /var/lib/gpulayer, or ~/.local/state/gpulayer with --user.
    config
        The configuration file. Default: /etc/gpulayer/gpulayer.toml, or ~/.config/gpulayer/gpulayer.toml with --user.
    abandon_state
        With --now: end this host's jobs, move the data directory's content aside, and start as a new node.
    """
    if sys.platform != "linux":
        raise needs_linux("gpulayer systemd")
    if now and print:
        raise InvalidRequest("--now and --print cannot be used together", hint="pass only one of them")
    if abandon_state and not now:
        raise InvalidRequest("--abandon-state needs --now", hint="add --now")
    if run_as and user:
        raise InvalidRequest("--run-as needs a daemon that runs as root", hint="omit --user, and run it with sudo")
    needs_root = not print and not user
    if needs_root and os.geteuid() != 0:
        raise PermissionDenied(
            f"only root may write {UNIT_PATH}", hint="run it with sudo, or pass --user, or see the unit with --print"
        )
    setup = _Setup(
        is_user=user,
        bind=bind,
        advertise=advertise,
        join=join,
        name=name,
        run_as=run_as,
        token_file=token_file,
        data_dir=data_dir,
        config=config,
    )
    if print:
        _print_unit(setup)
    else:
        _install(_with_installed_paths(setup), starts_now=now, abandons_state=abandon_state)


class _Setup(NamedTuple):
    """The options that describe the daemon and its unit, as they were given."""

    is_user: bool
    bind: str | None
    advertise: str | None
    join: tuple[str, ...]
    name: str | None
    run_as: str | None
    token_file: str | None
    data_dir: str | None
    config: str | None

    @property
    def scope(self) -> list[str]:
        """The options that select the service manager for systemctl."""
        return ["--user"] if self.is_user else []

    @property
    def installs_own_config(self) -> bool:
        """Whether the installed unit names its configuration file, instead of using the system's."""
        return bool(self.config) or self.is_user

    @property
    def unit_path(self) -> Path:
        return _absolute(f"{config_home(os.environ)}/systemd/user/gpulayer.service" if self.is_user else UNIT_PATH)

    @property
    def config_path(self) -> Path:
        if self.config:
            return _absolute(self.config)
        return _absolute(user_config_path(os.environ) if self.is_user else CONFIG_PATH)

    @property
    def token_copy(self) -> Path:
        """Where the daemon finds the join token until it has joined."""
        return self.config_path.with_name("join-token")

    def node_settings(self) -> dict[str, Any]:
        """Return the given options that are both keys of the configuration file and flags of `gpulayer up`."""
        settings = {"bind": self.bind, "advertise": self.advertise, "join": list(self.join), "name": self.name}
        return {key: value for key, value in settings.items() if value}

    def path_arguments(self, *, names_config: bool) -> list[str]:
        """Return the unit's arguments that say where the daemon's files are."""
        arguments = []
        if self.data_dir:
            arguments += ["--data-dir", str(_absolute(self.data_dir))]
        if names_config:
            arguments += ["--config", str(self.config_path)]
        return arguments


def _validate(setup: _Setup, *, config_file: str, token_file: str | None) -> Config:
    """Load the configuration as the daemon will, because systemd would restart a misconfigured daemon forever."""
    options = UpOptions(
        config=config_file,
        bind=setup.bind,
        advertise=setup.advertise,
        join=setup.join,
        name=setup.name,
        run_as=setup.run_as,
        join_token_file=token_file,
    )
    return load_config(options, {}, uid=os.geteuid())


def _unit_environment() -> dict[str, str]:
    """Return the variables of this shell that the daemon needs too."""
    unpack_dir = os.environ.get("GPULAYER_UNPACK_DIR")
    return {"GPULAYER_UNPACK_DIR": unpack_dir} if unpack_dir else {}


def _print_unit(setup: _Setup) -> None:
    """Print a unit that needs no configuration file, because it has the settings as arguments."""
    # The daemon refuses a --config that is missing, and nothing creates the user's file here.
    names_config = bool(setup.config) or (setup.is_user and setup.config_path.exists())
    arguments = setup.path_arguments(names_config=names_config)
    # The unit may be for another host, so its files are not read.
    _validate(setup, config_file=os.devnull, token_file=None)
    for key, value in setup.node_settings().items():
        values = value if key == "join" else [value]
        for each in values:
            arguments += [f"--{key}", each]
    if setup.run_as:
        arguments += ["--run-as", setup.run_as]
    environment = _unit_environment()
    if setup.token_file:  # unlike the flag, the variable allows the file to be deleted after the join
        environment["GPULAYER_JOIN_TOKEN_FILE"] = str(_absolute(setup.token_file))
    sys.stdout.write(unit_text(arguments, environment, is_user=setup.is_user))


def _install(setup: _Setup, *, starts_now: bool, abandons_state: bool) -> None:
    """Write the configuration and the unit, and then start the daemon or show how to start it."""
    # Check what can be checked before anything is changed.
    config_file = str(setup.config_path) if setup.config_path.exists() else os.devnull
    checked = _validate(setup, config_file=config_file, token_file=setup.token_file)
    arguments = setup.path_arguments(names_config=setup.installs_own_config)
    unit = unit_text(arguments, _unit_environment(), is_user=setup.is_user)
    abandoned = _directory_to_abandon(setup, config_file) if abandons_state else None
    if starts_now:
        _systemctl(setup.scope, "daemon-reload")  # write nothing if there is no service manager

    if setup.run_as:
        _provide_account(setup.run_as)
    previous = _write_files(setup, checked, unit)
    _warn_about_the_program(is_user=setup.is_user)
    _warn_about_wsl()
    if setup.is_user:
        _show_time_at_shutdown()
    elif not checked.accounts.run_as:
        note("warning: admins' jobs will run as root, and the role submit cannot run any; add --run-as gpulayer-jobs")

    if starts_now:
        note(f"wrote {setup.unit_path}; starting the daemon")
        _switch_to_unit(setup, previous, abandoned)
        print_line("gpulayer is running and enabled; check this host with: gpulayer doctor")
    else:
        note(f"wrote {setup.unit_path}; now run:")
        print_line(" ".join(["systemctl", *setup.scope, "daemon-reload"]))
        print_line(" ".join(["systemctl", *setup.scope, "enable", "--now", "gpulayer"]))


def _directory_to_abandon(setup: _Setup, config_file: str) -> Path:
    """Return the unit's data directory, unless the user may have another one in mind."""
    # The unit's daemon has none of this shell's other variables.
    environ = {"HOME": os.path.expanduser("~")}
    settings = read_sources(UpOptions(config=config_file, data_dir=setup.data_dir), environ, uid=os.geteuid()).merged
    if named := settings.get("data_dir"):
        return _absolute(named)
    default = default_data_dir(environ, os.geteuid())
    if default != default_data_dir(os.environ, os.geteuid()):
        message = f"this shell's variables name another data directory than {default}, so nothing was changed"
        raise GpulayerError(message, hint="repeat the command with --data-dir")
    return _absolute(default)


def _write_files(setup: _Setup, checked: Config, unit: str) -> dict[Path, _Saved | None]:
    """Return the files' previous content, which is restored if the daemon does not start."""
    previous = {path: _read(path) for path in (setup.unit_path, setup.config_path.resolve(), setup.token_copy)}
    settings = setup.node_settings()
    if setup.run_as:
        settings["supervision"] = {"run_as": setup.run_as}
    if setup.token_file and checked.join_token:
        _write(setup.token_copy, checked.join_token.text + "\n", 0o600)
        settings["join_token_file"] = str(setup.token_copy)
    # A file that the unit names must exist, even if it is empty.
    if settings or (setup.installs_own_config and not setup.config_path.exists()):
        _save_settings(setup.config_path, settings)
    _write(setup.unit_path, unit, 0o644)
    return previous


def _switch_to_unit(setup: _Setup, previous: Mapping[Path, _Saved | None], abandoned: Path | None) -> None:
    """Start the unit's daemon, in place of one that `gpulayer run` has started."""
    stop_own_daemon(str(_absolute(setup.data_dir or default_data_dir(os.environ, os.geteuid()))))
    if abandoned:
        _set_state_aside(abandoned, setup.scope)
    try:
        _start(setup.scope, previous)
    except GpulayerError:
        if abandoned:
            note("the old state stays set aside, and the daemon stays stopped")
        raise
    if setup.token_file:
        setup.token_copy.unlink(missing_ok=True)  # a daemon that is ready has joined
    if setup.is_user:
        _enable_linger()


def _set_state_aside(data_dir: Path, scope: list[str]) -> None:
    """Abandon the state once. In the unit, the option would act again at every boot."""
    _run("systemctl", *scope, "stop", "gpulayer")
    for text in set_state_aside(data_dir):
        note(text)


def _warn_about_the_program(*, is_user: bool) -> None:
    assert sys.platform == "linux"
    program = own_command()[0]
    if program.startswith(("/tmp/", "/var/tmp/", "/dev/shm/")):
        # mv would keep the SELinux label of a temporary file, which systemd may not execute.
        remedy = f"run `sudo install {program} /usr/local/bin/`, and install the unit again from there"
        note(f"warning: the unit runs {program}, which may be gone after a reboot; {remedy}")
    for finding in () if is_user else check_selinux(program):
        note(f"warning: {finding.text}; {finding.hint}")


def _warn_about_wsl() -> None:
    assert sys.platform == "linux"
    if is_wsl():
        note("warning: WSL stops this unit and its jobs soon after its last terminal has closed; keep one open")


def _show_time_at_shutdown() -> None:
    """The stop timeout of the user's service manager limits all its units, and none of them can extend it."""
    assert sys.platform == "linux"
    manager = f"user@{os.geteuid()}.service"
    shown = _run("systemctl", "show", "--property=TimeoutStopUSec", manager).stdout
    try:
        seconds = parse_duration(shown.removeprefix("TimeoutStopUSec="))
    except InvalidRequest:
        return  # there is no limit, or no systemd
    if seconds >= SHUTDOWN_SECONDS_MAX:
        return
    directory = f"/etc/systemd/system/{manager}.d"
    note(f"warning: at a shutdown, systemd kills your jobs after {format_duration(seconds)}; to allow more, run:")
    note(f"  sudo mkdir -p {directory}")
    # Drop-ins apply in the order of their names, so Ubuntu's timeout.conf would override an override.conf.
    note(f"  printf '[Service]\\nTimeoutStopSec=30min\\n' | sudo tee {directory}/zz-gpulayer.conf")
    note("  sudo systemctl daemon-reload")


def _enable_linger() -> None:
    assert sys.platform == "linux"
    if _run("loginctl", "--no-ask-password", "enable-linger", str(os.geteuid())).returncode != 0:
        note(f"warning: the daemon and its jobs end when you log out; run: sudo loginctl enable-linger {os.geteuid()}")


def _absolute(path: str) -> Path:
    """Make a path absolute, because systemd starts the daemon in another directory."""
    return Path(os.path.abspath(os.path.expanduser(path)))


def _with_installed_paths(setup: _Setup) -> _Setup:
    """Keep the paths of the installed unit. Without them, the daemon would restart as a new node."""
    installed, _ = _read(setup.unit_path) or ("", 0)
    try:
        return setup._replace(
            data_dir=setup.data_dir or option_in(installed, "--data-dir"),
            config=setup.config or option_in(installed, "--config"),
        )
    except ValueError as error:
        text = f"cannot keep the paths in {setup.unit_path}: {error}"
        raise InvalidRequest(text, hint="pass --data-dir and --config") from None


def _provide_account(name: str) -> None:
    """Create the account for run_as unless it exists, and check that the daemon will accept it."""
    if name not in _known(pwd.getpwnam, name):
        groups = ",".join(_known(grp.getgrnam, "video", "render"))
        options = [
            "--system",
            "--user-group",
            "--create-home",
            f"--home-dir={HOMES}/{name}-home",
            "--key=HOME_MODE=0700",
        ]
        done = _run("useradd", *options, "--shell=/bin/sh", *([f"--groups={groups}"] if groups else []), name)
        if done.returncode != 0:
            text = f"cannot create the account {name}: {' '.join(done.stdout.split())}"
            raise GpulayerError(text, hint="create it yourself, and run this command again")
        note(f"created the account {name}")
    try:
        account_of(None, AccountSettings(run_as=name))
    except NoAccount as error:
        raise InvalidRequest(f"--run-as: {error}", hint="name a new account, such as gpulayer-jobs") from None


def _known(find: Callable[[str], object], *names: str) -> list[str]:
    found = []
    for name in names:
        with suppress(KeyError):
            find(name)
            found.append(name)
    return found


def _save_settings(path: Path, settings: Mapping[str, Any]) -> None:
    """Set keys of the configuration file, and keep its comments and the other keys of each table."""
    text, mode = _read(path) or ("", 0o644)
    document = tomlkit.parse(text)
    for key, value in settings.items():
        if isinstance(value, dict) and isinstance(table := document.get(key), dict):
            table.update(value)
        else:
            document[key] = value
    _write(path.resolve(), tomlkit.dumps(document), mode)
    note(f"wrote {path}")


def _read(path: Path) -> _Saved | None:
    try:
        return path.read_text(encoding="utf-8-sig", errors="surrogateescape"), path.stat().st_mode & 0o777
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise GpulayerError(f"cannot read {path}: {error.strerror}", hint="fix that, or move it away") from error


def _write(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically, because systemd or the daemon may read it at any time."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with NewFile(path, mode) as new:
            new.file.write(text.encode("utf-8", "surrogateescape"))
            with suppress(FileNotFoundError, PermissionError):
                before = path.stat()
                os.fchown(new.file.fileno(), before.st_uid, before.st_gid)
            new.commit(replaces=True)
    except OSError as error:
        raise GpulayerError(
            f"cannot write {path}: {error.strerror}",
            hint="fix that, or save the output of gpulayer systemd --print in a systemd unit directory",
        ) from error


def _start(scope: list[str], previous: Mapping[Path, _Saved | None]) -> None:
    """Start the unit and enable it. If it fails, go back to the `previous` files, or systemd would retry forever."""
    was_active = _run("systemctl", *scope, "is-active", "gpulayer").returncode == 0
    _systemctl(scope, "daemon-reload")
    since = f"--since=@{time.time():.6f}"
    if _run("systemctl", *scope, "restart", "gpulayer").returncode == 0:
        _systemctl(scope, "enable", "gpulayer")
        return
    _run("systemctl", *scope, "stop", "gpulayer")
    unit = "--user-unit=gpulayer" if scope else "--unit=gpulayer"
    journal = ("journalctl", since, "--output=cat", "--quiet", f"--lines={JOURNAL_LINES}")
    # Prefer the daemon's own output, which systemd's lines about every running replica would displace.
    own = _run(*journal, f"_SYSTEMD_{'USER_' if scope else ''}UNIT=gpulayer.service").stdout
    for line in (own or _run(*journal, unit).stdout).splitlines():
        note(f"  {line}")
    for path, saved in previous.items():
        if saved is None:
            path.unlink(missing_ok=True)
        else:
            _write(path, *saved)
    _run("systemctl", *scope, "daemon-reload")
    outcome = "the previous unit and configuration are restored"
    if was_active:
        is_back = _run("systemctl", *scope, "start", "gpulayer").returncode == 0
        outcome += ", and it is running again" if is_back else ", but it does not start with them either"
    raise GpulayerError(
        f"the daemon did not start; {outcome}",
        hint=f"fix the cause and run this command again (the whole log: journalctl {unit}). Ports are set in the "
        "configuration file.",
    )


def scope_of_daemon(pid: int) -> list[str] | None:
    """Return systemctl's options for the enabled unit whose daemon has this pid, or None if there is no such unit."""
    try:
        cgroups = Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return None
    if "/gpulayer.service" not in cgroups:
        return None
    scope = ["--user"] if "/user@" in cgroups else []
    # A daemon that a job has started is in that cgroup too.
    shown = _run("systemctl", *scope, "show", "--property=MainPID,UnitFileState", "gpulayer").stdout.split()
    return scope if f"MainPID={pid}" in shown and "UnitFileState=enabled" in shown else None


def disable_unit(scope: list[str]) -> None:
    if _run("systemctl", *scope, "--no-ask-password", "disable", "gpulayer").returncode == 0:
        note("disabled gpulayer.service, so the daemon does not start at boot")
    else:
        command = " ".join(["systemctl", *scope, "disable", "gpulayer"])
        note(f"hint: systemd starts it again at boot; to prevent that, run: {command}")


def _systemctl(scope: list[str], *arguments: str) -> None:
    done = _run("systemctl", *scope, *arguments)
    if done.returncode != 0:
        hint = "log in as this user directly, not with su or sudo" if scope else "without systemd, run gpulayer up"
        raise GpulayerError(f"systemctl {arguments[0]} failed: {' '.join(done.stdout.split())}", hint=hint)


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=SYSTEMCTL_SECONDS_MAX,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(command, 1, str(error))
