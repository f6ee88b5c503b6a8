"""gpulayer job ssh-config, and the proxy command that its configuration names."""

import os
import re
import shlex
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs import ssh_server
from gpulayer.cli.options import job_and_replica
from gpulayer.cli.render import note, print_line
from gpulayer.cli.systemd_unit import own_command
from gpulayer.cli.terminal import relay, resizes
from gpulayer.client.connecting.logins import logins_directory
from gpulayer.client.sync_base import open_session
from gpulayer.files.atomic import atomic_write
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.system.files import PRIVATE_DIRECTORY_MODE, with_slashes
from gpulayer.system.host import IS_WINDOWS

SUFFIX = ".gpulayer"


@Help(
    examples={
        "Set up ssh once. Then `ssh dev.gpulayer` reaches the job dev.": "gpulayer job ssh-config --install",
        "Only print the configuration for one job.": "gpulayer job ssh-config dev",
    },
    arguments="[JOB]",
)
def job_ssh_config(job: str | None = None, /, *, install: bool = False, connection: Connection = LOCAL) -> None:
    """Print a configuration with which ssh, scp, rsync and VS Code reach a replica as JOB.gpulayer.

    The connection goes through the API, and has the replica's directory, environment and GPUs. The node, or the job's
    image, needs OpenSSH's sshd, but no running service and no open port.

    Parameters
    ----------
    job
        A running job or replica, whose account is looked up. Default: every job, with your local user name.
    install
        Save the configuration, and include it in ~/.ssh/config.
    """
    host = "*"
    user = None
    if job is not None:
        name, replica = job_and_replica(job, connection)
        found = connection.client().job(name)
        host = found.name if replica is None else f"{found.name}.{replica}"
        user = found.exec(["id", "-un"], replica=replica).stdout.decode(errors="replace").strip()
        if not re.fullmatch(r"\w[\w.@-]{0,255}", user):  # the job controls this text
            raise Refused(f"the account of {host} has no name that ssh can use", hint=f"use gpulayer job shell {host}")
    try:
        lines = _configuration(host, user, _key(), connection)
        if install:
            # ssh reads the files in order and keeps the first value, so the file for every job comes last.
            _install("jobs.conf" if job is None else f"job-{host}.conf", lines)
    except OSError as error:
        raise Refused(f"cannot write {error.filename}: {error.strerror}", hint="check its permissions") from None
    for line in () if install else lines:
        print_line(line)
    if install:
        note(f"connect with: ssh {'JOB' if job is None else host}{SUFFIX}")
    if connection.token or os.environ.get("GPULAYER_TOKEN"):
        note("note: the configuration contains no token; ssh needs $GPULAYER_TOKEN, or a saved `gpulayer login`")


@Help(examples={"The form in which ssh runs it.": "gpulayer job ssh-proxy dev.gpulayer alice id_ed25519.pub"})
def job_ssh_proxy(host: str, user: str, key: str, /, *, connection: Connection = LOCAL) -> int:
    """Carry one ssh connection to a replica. ssh runs this command; see gpulayer job ssh-config.

    Parameters
    ----------
    host
        JOB.gpulayer or JOB.N.gpulayer.
    user
        The account that ssh logs in to.
    key
        The file with the public key that may log in.
    """
    job = host.removesuffix(SUFFIX)
    name, replica = job_and_replica(job, connection)
    try:
        with open(key) as file:
            public_key = file.readline(4096).strip()
    except OSError, ValueError:
        public_key = ""
    if not public_key.startswith("ssh-"):
        raise InvalidRequest(f"cannot read a public key from {key}", hint="run gpulayer job ssh-config again")
    body = {"command": ssh_server.command(user, public_key, job), "replica": replica}
    with resizes() as resized, closing(open_session(connection.client(), name, "exec", body)) as session:
        return relay(session, resized)


def _directory() -> Path:
    return Path(logins_directory(os.environ)).absolute().with_name("ssh")


def _key() -> Path:
    """Return the client's key, which is created once. No server accepts it beyond one authorized session."""
    key = _directory() / "key"
    if not (key.exists() and key.with_suffix(".pub").exists()):
        key.parent.mkdir(mode=PRIVATE_DIRECTORY_MODE, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=key.parent) as staging:
            command = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "gpulayer", "-f", f"{staging}/key"]
            try:
                subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=60)
            except (OSError, subprocess.SubprocessError) as error:
                raise Refused(f"cannot create a key: {error}", hint="install OpenSSH's client") from None
            for name in ("key", "key.pub"):
                os.replace(f"{staging}/{name}", key.with_name(name))
    return key


def _configuration(host: str, user: str | None, key: Path, connection: Connection) -> list[str]:
    # An editor's ssh does not have this shell's variables.
    url = connection.url
    data_dir = connection.data_dir
    if not url and not data_dir:
        url = os.environ.get("GPULAYER_URL")
        data_dir = os.environ.get("GPULAYER_DATA_DIR")
    if url:
        daemon = ["--url", url]
    elif data_dir:
        daemon = ["--data-dir", os.path.abspath(data_dir)]
    else:
        daemon = []
    proxy = [*map(with_slashes, own_command()), "job", "ssh-proxy", *daemon, "--"]
    # The ssh of Windows starts the command without a shell, and only double quotes work there.
    join, quote = (subprocess.list2cmdline, '"') if IS_WINDOWS else (shlex.join, "'")
    before = join(proxy)
    after = join([with_slashes(f"{key}.pub")])
    if not (before + after).isprintable() or '"' in str(key):
        raise InvalidRequest("ssh cannot use a path with a double quote or a control character", hint="rename it")
    return [
        f"Host {host}{SUFFIX}",
        *([] if user is None else [f"  User {user}"]),
        f"  ProxyCommand {_literal(before)} {quote}%n{quote} {quote}%r{quote} {_literal(after)}",
        f'  IdentityFile "{_literal(with_slashes(str(key)))}"',
        "  IdentitiesOnly yes",
        "  # The API authenticates the node, and every connection has a new host key.",
        "  StrictHostKeyChecking no",
        "  UserKnownHostsFile /dev/null",
        "  LogLevel ERROR",
    ]


def _literal(text: str) -> str:
    return text.replace("%", "%%")


def _install(name: str, lines: list[str]) -> None:
    atomic_write(_directory() / name, os.fsencode("\n".join(lines) + "\n"))
    config = Path("~/.ssh/config").expanduser().resolve()
    config.parent.mkdir(mode=PRIVATE_DIRECTORY_MODE, parents=True, exist_ok=True)
    before, mode = (config.read_bytes(), config.stat().st_mode & 0o777) if config.exists() else (b"", 0o600)
    directory = str(_directory())
    if IS_WINDOWS and _directory().drive == config.drive:
        # Some builds of ssh do not know that a path with a drive is absolute. All read a relative one from ~/.ssh.
        directory = os.path.relpath(directory, os.path.expanduser("~/.ssh"))
    include = os.fsencode(f'Include "{with_slashes(directory)}/*.conf"')
    if include not in map(bytes.strip, before.splitlines()):
        atomic_write(config, include + b"\n" + before, mode)  # below a Host line, it would apply only to that host
