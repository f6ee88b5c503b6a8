"""The file of `gpulayer cluster backup`: all that was agreed at one moment, with its secrets.

JSON around the state as the log's snapshots have it: a person can see what it is of, and a checksum that it is whole.
"""

from __future__ import annotations

import base64
import hashlib
import json
from typing import Annotated, TypedDict

from msgspec import Struct

from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.wire.api.schema import Count, Utc, doc
from gpulayer.wire.codec import DecodeError, decode, encode_large

# Indexed by feature level. Every release refuses a format that it does not know, so none restores a newer state.
FORMATS = tuple(f"gpulayer backup {level + 1}" for level in range(SUPPORTED_LEVEL + 1))
STATE_BYTES_MAX = 1024 * 1024 * 1024


class Backup(Struct, frozen=True, kw_only=True):
    made_at_utc: float
    state: ClusterState


class BackupJson(TypedDict):
    format: str
    cluster_id: str
    made_at_utc: Utc
    gpulayer_version: str
    index: Count
    nodes: Count
    jobs: Count
    sha256: Annotated[str, doc("The checksum of the state.")]
    state: Annotated[str, doc("CBOR in base64, including the secrets of the cluster and its jobs.")]


def backup_of(state: ClusterState, *, made_at_utc: float, version: str) -> BackupJson:
    """The document. It has the key of the cluster's authority, and what jobs have in their environment."""
    blob = encode_large(state)
    return {
        "format": FORMATS[state.feature_level],
        "cluster_id": state.cluster_id,
        "made_at_utc": made_at_utc,
        "gpulayer_version": version,
        "index": state.index,
        "nodes": len(state.nodes),
        "jobs": len(state.jobs),
        "sha256": hashlib.sha256(blob).hexdigest(),
        "state": base64.b64encode(blob).decode(),
    }


def read_backup(content: bytes, name: str) -> Backup:
    """`name`: of the file, for what is said of it. InvalidRequest where it is none, or not whole."""
    hint = "take a file that gpulayer cluster backup has written"
    try:
        document = json.loads(content)
        found, blob = document["format"], base64.b64decode(document["state"], validate=True)
        made_at, digest = float(document["made_at_utc"]), document["sha256"]
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise InvalidRequest(f"{name} is no backup of a cluster", hint=hint) from error
    if found not in FORMATS:
        raise InvalidRequest(
            f"{name} is of format {found!r:.40}, not {FORMATS[-1]!r} or older", hint="use the gpulayer that wrote it"
        )
    if hashlib.sha256(blob).hexdigest() != digest:
        raise InvalidRequest(f"{name} is damaged: its checksum is not that of what is in it", hint=hint)
    try:
        state = decode(ClusterState, blob, bytes_max=STATE_BYTES_MAX)
    except DecodeError as error:
        raise InvalidRequest(f"{name} cannot be read: {error}", hint="use the gpulayer that wrote it") from error
    return Backup(made_at_utc=made_at, state=state)
