"""List, pull, remove and upload weights."""

from contextlib import suppress
from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.weights import PULL_SECONDS_MAX, PULLS_MAX, Pull
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.problems import BINARY
from gpulayer.api.http.request_context import body_of, caller_of_request, entry_node_of, node_of
from gpulayer.api.http.upload_relay import UPLOAD_HEADERS
from gpulayer.api.weights.weight_names import references_named
from gpulayer.api.weights.weight_sets import held_sets, holders_of, needed_by, pinned_reference, remove_set
from gpulayer.core.weights.eviction import Needed
from gpulayer.model.errors import GpulayerError, NotFound, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.trees.weights import (
    FILES_MAX,
    PACKED_FILES_MAX,
    PACKS_MAX,
    REFERENCE_CHARS_MAX,
    REFERENCE_PATTERN,
    File,
    Pack,
    key_of,
    parse_reference,
)
from gpulayer.runtime.drive import now
from gpulayer.runtime.weights.uploads import manifest_of_upload
from gpulayer.wire.api.jobs import reason_to_json, source_to_json
from gpulayer.wire.api.responses.bundles import ChunkJson
from gpulayer.wire.api.responses.models import (
    PulledJson,
    RemovedWeightsJson,
    WeightListJson,
    WeightsJson,
    WeightTransfer,
    WeightUploadJson,
)
from gpulayer.wire.api.schema import doc
from gpulayer.wire.peer.weights import (
    NEEDED_PATH,
    HeldSet,
)

_Reference = Annotated[str, Meta(min_length=1, max_length=REFERENCE_CHARS_MAX)]


class PullBody(Struct, frozen=True):
    reference: Annotated[
        _Reference, doc("Such as hf://ORG/NAME."), Meta(extra_json_schema={"pattern": f"^{REFERENCE_PATTERN}$"})
    ]
    nodes: Annotated[
        tuple[str, ...], Meta(min_length=0, max_length=4096), doc("Names. Default: every schedulable node.")
    ] = ()


class RemoveWeightsBody(Struct, frozen=True):
    name: Annotated[_Reference, doc("A name such as ORG/NAME, which means all its revisions, or a whole reference.")]


class UploadedFile(Struct, frozen=True):
    path: str
    size: Annotated[int, Meta(ge=0, le=2**50)]
    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class UploadedPack(Struct, frozen=True):
    """Many small files that are sent like one: an index of them, and then their contents."""

    size: Annotated[int, Meta(ge=1, le=2**50)]
    digest: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
    files: Annotated[int, Meta(ge=1, le=PACKED_FILES_MAX)]
    disk_bytes: Annotated[int, Meta(ge=1, le=2**51)]


class WeightUploadRequestBody(Struct, frozen=True):
    name: Annotated[str, Meta(pattern="^[A-Za-z0-9_.-]{1,96}$")]
    files: Annotated[tuple[UploadedFile, ...], Meta(min_length=0, max_length=FILES_MAX)]
    packs: Annotated[
        tuple[UploadedPack, ...], Meta(min_length=0, max_length=PACKS_MAX), doc("For more files than `files` can list.")
    ] = ()


class WeightCopyBody(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to copy the next part of a file."""

    secret: Annotated[
        str, Meta(pattern="^[0-9a-f]{64}$", max_length=64), doc("Names the client's socket, and proves the node to it.")
    ]
    offset: Annotated[int, Meta(ge=0, le=2**50), doc("The position of that part in the file.")] = 0


class _OffsetQuery(Struct, frozen=True):
    offset: Annotated[int, Meta(ge=0, le=2**50), doc("The position of these bytes in the file.")] = 0


@operation("GET", "/v1/weights", role="read", users="all")
async def weights(request: Request) -> WeightListJson:
    """List the weights that nodes hold or are fetching, and the jobs that use them."""
    return {"weights": await _listed(node_of(request), caller_of_request(request))}


def _sources_by_upload(state: ClusterState, caller: Caller) -> dict[str, WeightSource]:
    jobs = (job for job in state.jobs.values() if job.weight_sources)
    visible = (job for job in jobs if caller.user is None or job.owner == caller.name)
    oldest_first = sorted(visible, key=lambda job: job.revised_at_utc or job.submitted_at_utc)
    return {source.weights: source for job in oldest_first for source in job.weight_sources}


async def _listed(node: NodeFacade, caller: Caller) -> list[WeightsJson]:
    directory = node.weight_directory
    state = node.cluster.state
    directory.follow(state)
    holders: dict[str, list[NodeId]] = {}
    for each in state.nodes.values():
        for key in each.capabilities.weights:
            holders.setdefault(key, []).append(each.id)
    described = await _describe_held(node, holders)
    held = {each.reference for key, each in described.items() if key in holders}
    users = directory.users_of()
    sources = _sources_by_upload(state, caller)
    listed = list[WeightsJson]()
    for reference in sorted({*held, *users, *directory.pulls}):
        is_private = not directory.is_public(reference)
        jobs = users.get(reference, [])
        pull = directory.pulls.get(reference)
        owners = {*(job.owner for job in jobs), *([pull.owner] if pull else [])}
        is_own = caller.name in owners or reference.startswith(f"upload://{caller.name}/")
        if is_private and caller.user is not None and not is_own:
            continue
        if known := described.get(key_of(reference)):
            size_bytes = known.size_bytes
        elif manifest := directory.manifests.get(reference):
            size_bytes = sum(manifest.blobs.values())
        else:
            size_bytes = 0
        listed.append(
            {
                "reference": reference,
                "name": parse_reference(reference).name,
                "size_bytes": size_bytes,
                "private": is_private,
                "nodes": sorted(state.nodes[id].name for id in holders.get(key_of(reference), ())),
                "jobs": sorted(job.name for job in jobs),
                "transfers": _transfers_of(node, reference),
                "source": source_to_json(sources[reference]) if reference in sources else None,
            }
        )
    return listed


async def _describe_held(node: NodeFacade, holders: dict[str, list[NodeId]]) -> dict[str, HeldSet]:
    """Return the held sets by key. The replicated state has only their keys, so a holder is asked once for the rest."""
    directory = node.weight_directory
    described = directory.described = {key: each for key, each in directory.described.items() if key in holders}
    for id, seen in node.peers.table().nodes.items():
        holds_unknown_set = any(id in nodes and key not in described for key, nodes in holders.items())
        if seen.state == "alive" and holds_unknown_set:
            with suppress(GpulayerError):
                found = await held_sets.on(node, id, None)
                described |= {key_of(each.reference): each for each in found}
    return described


def _transfers_of(node: NodeFacade, reference: str) -> list[WeightTransfer]:
    nodes = node.cluster.state.nodes
    return [
        {
            "node": nodes[id].name,
            "done_bytes": each.done_bytes,
            "total_bytes": each.total_bytes,
            "bytes_per_second": round(each.bytes_per_second),
            "seconds_left": each.seconds_left,
            "failure": reason_to_json(each.failure),
        }
        for (of, id), each in node.weight_directory.transfers.progress.items()
        if of == reference and id in nodes
    ]


@operation("POST", "/v1/weights/pull", role="submit", users="all", status=202, errors=(404, 409))
async def pull_weights(request: Request, body: PullBody) -> PulledJson:
    """Begin to fetch weights to nodes. A change of the leader ends the pull, and repeating it resumes it."""
    node = node_of(request)
    caller = caller_of_request(request)
    nodes = {each.name: each for each in node.cluster.state.nodes.values()}
    closed_nodes = node.closed_nodes.now()
    if unknown := sorted(set(body.nodes) - nodes.keys()):
        raise NotFound(f"no node is named {unknown[0]!r:.80}", hint="see gpulayer node list")
    names = sorted(
        set(body.nodes) or (name for name, each in nodes.items() if not (closed_nodes.get(each.id) or each.closed))
    )
    if not names:
        raise Refused("no node is schedulable", hint="name a node; see gpulayer node list")
    pulls = node.weight_directory.pulls
    is_user = caller.user is not None
    reference = await pinned_reference(
        node, body.reference, caller.name, is_user=is_user, avoids_root=caller.avoids_root
    )
    if reference not in pulls and len(pulls) >= PULLS_MAX:
        raise Refused(f"{PULLS_MAX} pulls are in progress, which is the limit", hint="see gpulayer model list")
    ids = frozenset(nodes[name].id for name in names) | (pulls[reference].nodes if reference in pulls else frozenset())
    pulls[reference] = Pull(caller.name, is_user, ids, now() + PULL_SECONDS_MAX)
    node.changes.notify()
    return {"reference": reference, "nodes": names}


@operation("POST", "/v1/weights/remove", role="submit", errors=(404, 409))
async def remove_weights(request: Request, body: RemoveWeightsBody) -> RemovedWeightsJson:
    """Delete weights that no live job uses from every reachable node, and end their pull.

    The name of a live model means its older versions. The request is refused if all that it names is in use.
    """
    node = node_of(request)
    caller = caller_of_request(request)
    listed = {stored["reference"]: stored for stored in await _listed(node, caller)}
    references = references_named(node.cluster.state, list(listed), body.name, caller.name)
    found = [listed[reference] for reference in references]
    if not found:
        raise NotFound(f"no node has weights named {body.name!r:.120}", hint="see gpulayer model list")
    jobs = sorted({job for each in found for job in each["jobs"]})
    unused = [each for each in found if not each["jobs"]]
    if not unused:
        hint = "a live job keeps its current weights, and those that job rollback --weights would restore"
        raise Refused(f"{body.name} is in use by {', '.join(jobs[:5])}", hint=hint)
    unreachable: set[str] = set()
    for each in unused:
        key = key_of(each["reference"])
        names = set(each["nodes"])
        node.weight_directory.pulls.pop(each["reference"], None)
        for id in holders_of(node, each["reference"]):
            with suppress(GpulayerError):
                await remove_set.on(node, id, key)
                names.discard(node.peers.table().nodes[id].name)
        unreachable |= names
    node.changes.notify()
    return {"removed": [each["reference"] for each in unused], "unreachable": sorted(unreachable), "used_by": jobs}


@operation(
    "POST",
    "/v1/weight-uploads",
    role="submit",
    users="all",
    agents=True,
    served_by="any_node",
    errors=(409, 507),
    headers=UPLOAD_HEADERS,
)
async def upload_weights(request: Request, body: WeightUploadRequestBody) -> WeightUploadJson:
    """Begin or continue to upload a directory to this node, and list how much of each missing file it has."""
    node = node_of(request)
    caller = caller_of_request(request)
    files = tuple(File(each.path, each.size, each.sha256) for each in body.files)
    packs = tuple(Pack("", each.size, each.digest, each.files, each.disk_bytes) for each in body.packs)
    manifest = manifest_of_upload(caller.name, body.name, files, packs)
    offsets = None
    if not holders_of(node, manifest.reference):
        offsets = await node.weight_uploads.state(manifest, caller.name, is_user=caller.user is not None)
    return {
        "reference": manifest.reference,
        "key": manifest.key,
        "stored": offsets is None,
        "offsets": offsets or {},
        "node": node.node_id,
    }


@operation(
    "POST",
    "/v1/weight-uploads/{key}/{digest}",
    role="submit",
    users="all",
    agents=True,
    served_by="any_node",
    raw_body=BINARY,
    errors=(404, 409, 507),
    headers=UPLOAD_HEADERS,
)
async def upload_weight_bytes(request: Request, query: _OffsetQuery) -> ChunkJson:
    """Append bytes to a file of an upload."""
    key = request.path_params["key"]
    digest = request.path_params["digest"]
    content = body_of(request)
    await node_of(request).weight_uploads.append(key, caller_of_request(request).name, digest, query.offset, content)
    return {"bytes": len(content)}


@operation(
    "POST",
    "/v1/weight-uploads/{key}/{digest}/copy",
    role="submit",
    users="all",
    agents=True,
    served_by="any_node",
    errors=(404, 409, 507),
    headers=UPLOAD_HEADERS,
)
async def copy_weight_bytes(request: Request, body: WeightCopyBody) -> ChunkJson:
    """Append bytes to a file of an upload, from an open file that a client on the node's host passes."""
    key = request.path_params["key"]
    digest = request.path_params["digest"]
    caller = caller_of_request(request)
    uploads = node_of(request).weight_uploads
    secret = bytes.fromhex(body.secret)
    return {"bytes": await uploads.copy(key, caller.name, digest, body.offset, secret, is_user=caller.user is not None)}


@operation("GET", NEEDED_PATH, role="peer")
async def peer_needed_weights(request: Request) -> Needed:
    """List the sets that the asking node should keep."""
    return await needed_by(node_of(request), entry_node_of(request))
