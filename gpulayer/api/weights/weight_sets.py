"""On the leader: pin references to weights, check the owner's access, and find manifests on the nodes or the hub."""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from urllib.parse import unquote

import msgspec
import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import Done, peer_call
from gpulayer.api.http.to_leader import ask_leader, own_request
from gpulayer.core.root_jobs import check_may_install
from gpulayer.core.serving import llama_conda
from gpulayer.core.serving.environments import ENVIRONMENTS
from gpulayer.core.serving.llama_releases import PINS, pinned_manifest, release_in
from gpulayer.core.weights.eviction import Needed
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.trees.weights import TOKEN_SECRET, Manifest, Reference, key_of, parse_reference
from gpulayer.runtime.weights.hub import OUTAGES, Listing, Token
from gpulayer.wire.peer.weights import NEEDED_PATH, FetchOrder, FetchReport, HeldSet

HOLDERS_ASKED_MAX = 3
# A node's record reaches the leader within this time of its upload's end.
UPLOAD_KNOWN_SECONDS = 3.0


@peer_call("weight-fetches")
async def fetch_weights(node: NodeFacade, orders: list[FetchOrder]) -> list[FetchReport]:
    """Take the leader's orders to fetch weights, and report on each."""
    return await node.weights.follow(orders)


@peer_call("weights", method="GET")
async def held_sets(node: NodeFacade, _: None) -> list[HeldSet]:
    return [
        HeldSet(
            reference=each.manifest.reference, size_bytes=sum(each.blobs.values()), is_private=each.manifest.is_private
        )
        for each in node.weights.store.sets.values()
    ]


@peer_call("weights/{key}", method="GET")
async def _held_manifest(node: NodeFacade, key: str) -> Manifest:
    if (stored := node.weights.store.sets.get(key)) is None:
        raise NotFound("this node does not have those weights", hint="ask another node")
    return stored.manifest


@peer_call("weights/{key}", method="DELETE")
async def remove_set(node: NodeFacade, key: str) -> Done:
    if key in node.weights.store.sets:
        await node.weights.remove(key)
    return Done()


def holders_of(node: NodeFacade, reference: str) -> list[NodeId]:
    """Return the reachable nodes whose records list the set. A record is ahead of the log."""
    key = key_of(reference)
    return [
        each.id
        for each in node.peers.table().nodes.values()
        if each.state in ("alive", "suspect") and each.facts is not None and key in each.facts.capabilities.weights
    ]


def awaits_release(node: NodeFacade, spec: JobSpec) -> bool:
    """Return whether a job needs a published build of llama.cpp that no node has."""
    builds = (each for each in spec.requirements.weights if release_in(each) or llama_conda.conda_build_in(each))
    return any(not holders_of(node, each) for each in builds)


async def needed_by(node: NodeFacade, asker: NodeId) -> Needed:
    """Return what a node should keep. Only the leader knows."""
    if not node.cluster.leads:
        return msgspec.json.decode(await ask_leader(node, own_request("GET", NEEDED_PATH)), type=Needed)
    directory = node.weight_directory
    return directory.needed(directory.wants(node.planner, node.cluster.state, node.closed_nodes.now()), asker)


def token_of(node: NodeFacade, owner: str, *, is_user: bool) -> Token:
    return node.cluster.secret(owner, TOKEN_SECRET) or ("" if is_user else None)


async def stored_manifest(node: NodeFacade, reference: str) -> Manifest | None:
    """Return the manifest of a pinned reference without asking the hub, if that is possible."""
    directory = node.weight_directory
    key = key_of(reference)
    release = release_in(reference)
    if release is None and reference.startswith("env://"):
        return Manifest(reference=reference)
    if release is not None and (pinned := pinned_manifest(release)):
        return pinned
    if reference in directory.manifests:
        return directory.manifests[reference]
    if (stored := node.weights.store.sets.get(key)) is not None:
        return stored.manifest
    for holder in holders_of(node, reference)[:HOLDERS_ASKED_MAX]:
        with suppress(GpulayerError):
            return directory.remember(await _held_manifest.on(node, holder, key))
    return None


async def manifest_of(node: NodeFacade, reference: str, token: Token) -> Manifest:
    """Return the manifest of a pinned reference. Raises GpulayerError."""
    async with node.weight_directory.finding:
        if (found := await stored_manifest(node, reference)) is not None:
            return found
    if release := release_in(reference):
        return node.weight_directory.remember(await node.weights.releases.manifest(release))
    if (parsed := parse_reference(reference)).scheme != "hf":
        raise not_uploaded()
    return node.weight_directory.remember((await listing_of(node, parsed, token)).manifest(parsed))


def cannot_wait() -> InvalidRequest:
    hint = "use it with serve, submit or job update; gpulayer model list then shows a lasting upload:// reference"
    return InvalidRequest("JOB:PATH cannot be used in a description, a schedule or a pull", hint=hint, field="weights")


def not_uploaded() -> Refused:
    hint = "start the nodes that are down, or upload the same files again with gpulayer model pull DIRECTORY"
    return Refused("no reachable node has the uploaded files", hint=hint, code="weights_unavailable")


async def listing_of(node: NodeFacade, reference: Reference, token: Token, describe: str | None = None) -> Listing:
    return await node.weights.listings.get(reference, token, describe)


async def pinned_reference(node: NodeFacade, text: str, owner: str, *, is_user: bool, avoids_root: bool = False) -> str:
    """Return a pinned reference to weights that the owner may use. Raises GpulayerError."""
    reference = parse_reference(text)
    if avoids_root and reference.scheme == "env" and not _is_standard_environment(reference):
        check_may_install(node.cluster.state, reference.name)
    return await _pinned(node, text, owner, is_user=is_user)


async def _pinned(node: NodeFacade, text: str, owner: str, *, is_user: bool) -> str:
    match (reference := parse_reference(text)).scheme:
        case "file":
            hint = "upload it first, as the CLI and the Python client do"
            raise InvalidRequest(f"weights: {text:.200} is a client's directory", hint=hint, field="weights")
        case "job":
            raise cannot_wait()
        case "env" if is_user and not _is_standard_environment(reference):
            text = f"weights: the role user cannot install {reference.name:.200} on the nodes"
            raise PermissionDenied(text, hint="install it with --setup, or use an image", field="weights")
        case "env" if release_in(text):
            await manifest_of(node, text, "")
        case "upload" if is_user and unquote(reference.name.partition("/")[0]) != owner:
            raise NotFound(f"weights: {owner} has no upload {reference.name}", hint="upload the directory yourself")
        case "upload":
            with trio.move_on_after(UPLOAD_KNOWN_SECONDS) as waited:
                while not holders_of(node, text):  # noqa: ASYNC110
                    await trio.sleep(0.02)
            if waited.cancelled_caught:
                raise not_uploaded()
        case "hf":
            known = await stored_manifest(node, text) if reference.is_pinned else None
            if known is None or known.is_private:
                try:
                    listing = await listing_of(node, reference, token_of(node, owner, is_user=is_user))
                except Refused as error:
                    if error.code in OUTAGES and known and may_use_unchecked(node, known, owner, is_user=is_user):
                        return text
                    raise
                return node.weight_directory.remember(listing.manifest(reference)).reference
    return text


def _is_standard_environment(reference: Reference) -> bool:
    """Return whether `serve` may choose it by itself."""
    is_of_conda = llama_conda.conda_build_in(str(reference)) in llama_conda.STANDARD
    return reference.name in ENVIRONMENTS or release_in(str(reference)) in PINS or is_of_conda


def may_use_unchecked(node: NodeFacade, stored: Manifest, owner: str, *, is_user: bool) -> bool:
    """Return whether stored files may be used while the hub cannot confirm the owner's access to them."""
    if not stored.is_private or not is_user:
        return True
    # The hub has confirmed it for each of the owner's jobs.
    own = (job for job in node.cluster.state.jobs.values() if job.owner == owner)
    return any(stored.reference in job.spec.requirements.weights for job in own)


async def with_pinned_weights(node: NodeFacade, spec: JobSpec, owner: str, kept: Collection[str] = ()) -> JobSpec:
    """`kept` are the references of the job's earlier revisions, which were checked then."""
    if not (needs := spec.requirements).weights:
        return spec
    pin = partial(pinned_reference, node, owner=owner, is_user=needs.user is not None, avoids_root=needs.avoids_root)
    found = [each if each in kept else await pin(each) for each in needs.weights]
    return replace(spec, requirements=replace(needs, weights=tuple(found)))
