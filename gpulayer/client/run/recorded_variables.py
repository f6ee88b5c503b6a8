"""Keep the variables of each `gpulayer run` for its rerun, in $XDG_CONFIG_HOME/gpulayer/runs/JOB.json. Blocks.

Only the user can read these files, and they have no credentials. A file stays for as long as its job is listed.
"""

import json
import os
import time
from binascii import crc32
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple
lazy from hashlib import blake2b

from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.run.repeated_variables import is_noise, of_experiment
from gpulayer.model.locations import config_home
from gpulayer.system.files import O_NOFOLLOW, PRIVATE_DIRECTORY_MODE

SWEEP_SECONDS = 86400.0
_FILE_BYTES_MAX = 4 * 2**20
_KEY_BYTES = 32


class Recorded(NamedTuple):
    cluster: str
    variables: dict[str, str]
    credentials: dict[str, str]
    """A checksum for each of those that were left out."""


def directory() -> str:
    return f"{config_home(os.environ)}/gpulayer/runs"


def save(job: str, cluster: str, variables: Mapping[str, str]) -> None:
    """Raises OSError."""
    make_directory()
    with open(os.open(_path(job), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | O_NOFOLLOW, 0o600), "w") as file:
        file.write(json.dumps(Recorded(cluster, of_experiment(variables), credential_checksums(variables))._asdict()))


def read(job: str) -> Recorded | None:
    """Return None if the file is missing or damaged."""
    try:
        with open(os.open(_path(job), os.O_RDONLY | O_NOFOLLOW), "rb") as file:
            content = json.loads(file.read(_FILE_BYTES_MAX))
        variables = {name: str(value) for name, value in content["variables"].items()}
        return Recorded(str(content["cluster"]), variables, dict(content["credentials"]))
    except OSError, ValueError, LookupError, TypeError, AttributeError:
        return None


def credential_checksums(variables: Mapping[str, str]) -> dict[str, str]:
    """EOS_TOKEN only looks like a credential. 16 bits show that it differs, and are too few to reveal a secret."""
    kept = of_experiment(variables)
    left_out = {name: value for name, value in variables.items() if name not in kept and not is_noise(name)}
    return {name: f"{crc32(os.fsencode(value)) & 0xFFFF:04x}" for name, value in sorted(left_out.items())}


def keyed_digest(variables: Mapping[str, str]) -> str:
    """Identify the variables of a sweep. Without the key, nobody can test a guess of a value against the digest."""
    compared = sorted(each for each in variables.items() if not is_noise(each[0]))
    return blake2b(json.dumps(compared).encode(), key=_key(), digest_size=16).hexdigest()


def _key() -> bytes:
    """Without a writable home, each call has another key, so that only reruns are collected together."""
    path = f"{directory()}/.key"
    key = os.urandom(_KEY_BYTES)
    with suppress(OSError):
        make_directory()
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | O_NOFOLLOW, 0o600), "r+b", buffering=0) as file:
            if len(file.read(_KEY_BYTES)) < _KEY_BYTES:
                file.write(key)  # of two that append at once, the first wins
            file.seek(0)
            return file.read(_KEY_BYTES)
    return key


def make_directory() -> None:
    os.makedirs(os.path.dirname(directory()), PRIVATE_DIRECTORY_MODE, exist_ok=True)
    os.makedirs(directory(), PRIVATE_DIRECTORY_MODE, exist_ok=True)


def forget(jobs: Iterable[str]) -> None:
    for job in jobs:
        with suppress(OSError):
            os.unlink(_path(job))


def sweep(cluster: str, listed_jobs: Callable[[], set[str]]) -> None:
    """Once a day, remove the files of the jobs that this cluster no longer lists."""
    stamp = f"{directory()}/.swept-{os.path.basename(cluster)}"
    with suppress(OSError, GpulayerError):  # the next day tries again
        is_first = not os.path.exists(stamp)
        if not is_first and abs(time.time() - os.path.getmtime(stamp)) < SWEEP_SECONDS:
            return
        with open(stamp, "w") as file:
            file.write(cluster)
        if is_first:
            return
        # The files come first, so that the job of each is older than the list.
        jobs = {name.removesuffix(".json") for name in os.listdir(directory()) if name.endswith(".json")}
        unlisted = jobs - listed_jobs()
        forget(job for job in unlisted if (found := read(job)) is None or found.cluster == cluster)


def _path(job: str) -> str:
    return f"{directory()}/{os.path.basename(job)}.json"
