"""The file format of `gpulayer cluster backup`: the replicated state at one index, including its secrets.

The state is encoded as in a Raft snapshot, and wrapped in JSON with a readable summary and a checksum.
"""

import base64
import hashlib
import json
from typing import Annotated, TypedDict

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.api.schema import Count, Utc, doc
from gpulayer.wire.codec import DecodeError, decode, encode_large

# Indexed by feature level. Every release refuses a format that it does not know, so none restores a newer state.
FORMATS = tuple(f"gpulayer backup {level + 1}" for level in range(SUPPORTED_LEVEL + 1))
STATE_BYTES_MAX = 1024 * 1024 * 1024
_UTC_MAX = 1e11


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
    """Return the backup document. It contains the CA's private key and the environments of all jobs."""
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
    """Parse a backup, naming the file `name` in errors. Raises InvalidRequest if it is invalid or damaged."""
    hint = "use a file that gpulayer cluster backup wrote"
    try:
        document = json.loads(content)
        found, blob = document["format"], base64.b64decode(document["state"], validate=True)
        made_at, digest = float(document["made_at_utc"]), document["sha256"]
    except json.JSONDecodeError as error:
        problem = f"its JSON is truncated or invalid at line {error.lineno}" if content.strip() else "it is empty"
        raise InvalidRequest(f"{name} is not a cluster backup: {problem}", hint=hint) from error
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError) as error:
        raise InvalidRequest(f"{name} is not a cluster backup", hint=hint) from error
    if not 0 <= made_at < _UTC_MAX:
        raise InvalidRequest(f"{name} is damaged: made_at_utc is not a time", hint=hint)
    if found not in FORMATS:
        raise InvalidRequest(
            f"{name} has the format {found!r:.40}, but this version reads {FORMATS[-1]!r} and older",
            hint="use the gpulayer version that wrote it",
        )
    if hashlib.sha256(blob).hexdigest() != digest:
        raise InvalidRequest(f"{name} is damaged: its checksum does not match", hint=hint)
    try:
        state = decode(ClusterState, blob, bytes_max=STATE_BYTES_MAX)
    except DecodeError as error:
        raise InvalidRequest(
            f"{name} cannot be read: {error}", hint="use the gpulayer version that wrote it"
        ) from error
    return Backup(made_at_utc=made_at, state=state)
