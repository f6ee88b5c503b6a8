"""Bootstrap the cluster on its sole voter. Each step is skipped if an earlier start has committed it."""

import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog

from gpulayer.core.cluster.commands import AdmitNode, CreateCluster, FoundTrust, RaiseFeatureLevel
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.model.errors import GpulayerError
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.config import Config
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.runtime.pki import x509
from gpulayer.runtime.storage.order_store import FILE_NAME as ORDERS_NAME

log = structlog.get_logger()


async def bootstrap(
    raft: RaftServer,
    config: Config,
    data_dir: Path,
    own_record: OwnRecord,
    *,
    with_peers: bool,
    detect_devices: Callable[[], Awaitable[None]],
) -> None:
    """Commit the first entries: the cluster, its CA and first gossip key, and this node."""
    await raft.status.wait_for(lambda status: status.is_settled or status.role == "failed")
    if raft.failed is not None:
        raise raft.failed
    known = raft.state.value.nodes.get(raft.own)
    if known is None:  # no replicas can be waiting for supervision yet
        await detect_devices()
    if not raft.state.value.cluster_id:
        # Assignments from an earlier cluster are void.
        (data_dir / ORDERS_NAME).unlink(missing_ok=True)
        await own_record.pin(SUPPORTED_LEVEL)
        await raft.propose(CreateCluster(cluster_id="c-" + secrets.token_hex(8), feature_level=SUPPORTED_LEVEL))
    state = raft.state.value
    if with_peers and state.authority is None:
        key = x509.new_gossip_key(secrets.token_bytes(32), state.time_utc)
        await raft.propose(FoundTrust(authority=x509.new_authority(state.cluster_id), key=key))
    wanted = AdmitNode(
        node=raft.own,
        name=config.name,
        advertise=config.advertise,
        capabilities=known.capabilities if known is not None else own_record.capabilities(),
    )
    if known is None or (known.name, known.advertise) != (wanted.name, wanted.advertise):
        await raft.propose(wanted)


async def raise_level_if_only_member(raft: RaftServer, own_record: OwnRecord) -> None:
    """Raise the feature level of an upgraded single-node cluster before its first request is served."""
    if raft.state.value.feature_level >= SUPPORTED_LEVEL or members_of(raft.state.value) != {raft.own}:
        return
    try:
        await own_record.pin(SUPPORTED_LEVEL)
        await raft.propose(RaiseFeatureLevel(level=SUPPORTED_LEVEL, nodes=frozenset({raft.own})))
    except GpulayerError as error:
        # A full disk must not stop supervision (P10). The leader retries.
        log.warning("feature_level.not_raised", reason=error.message, hint=error.hint)
