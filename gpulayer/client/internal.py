"""Operations on the blocking client that gpulayer's own commands need, and that are not part of the public API."""

import os
import socket
from collections.abc import Mapping
from typing import Any

from gpulayer.client.connecting.discovery import find_address
from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods.calls import Call, job_path
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError


def connect_as_account(data_dir: str | os.PathLike[str]) -> Client:
    """Return a client of a daemon that this command starts or inspects. $GPULAYER_TOKEN is not meant for that."""
    return Client(Transport(find_address(None, data_dir, os.environ), None))


def transport_of(client: Client) -> Transport:
    return client._transport


def send[T](client: Client, call: Call[T]) -> T:
    """Send a request that the caller has built, after uploading its files."""
    return client._call(call)


def open_socket(client: Client) -> tuple[socket.socket, Mapping[str, str]]:
    """Connect to the client's daemon. Also returns the headers that a request needs."""
    return client._transport.connect()


def is_on_job_socket(client: Client) -> bool:
    """Return whether a client has only the rights of the job that it runs in."""
    return str(client._transport.address) == f"unix://{os.environ.get('GPULAYER_JOB_SOCKET')}"


def request_json(client: Client, method: str, path: str, body: object = None) -> Any:
    """Send a request that has no method of its own."""
    return client._call(Call(method=method, path=path, body=body, read=lambda document: document))


def new_files(job: Job, replica: int = 0) -> list[str]:
    """Name some of what a succeeded job or a service has written in its sandbox, or nothing if that is not known."""
    query = f"?replica={replica}" if replica else ""
    try:
        return job._call(
            Call(path=f"{job_path(job.id)}/new-files{query}", read=lambda response: list(response["names"]))
        )
    except GpulayerError:  # such as when its node is down
        return []


def fetched_fraction(job: Job) -> float | None:
    """Return how far the furthest download of a job's weights has come, or None if that is not known."""
    try:
        references = job.spec().get("weights") or ()
        wanted = [each for each in job._client.weights() if each["reference"] in references]
    except GpulayerError:
        return None
    downloads = [each for weights in wanted for each in weights["transfers"] if not each["failure"]]
    furthest = max(downloads, key=lambda each: each["done_bytes"], default=None)
    return furthest["done_bytes"] / furthest["total_bytes"] if furthest and furthest["total_bytes"] else None
