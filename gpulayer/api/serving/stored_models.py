"""On the leader: describe a model from the files that nodes have stored: an upload, or a copy while the hub is down."""

from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.weights.weight_sets import held_sets, holders_of, manifest_of, may_use_unchecked, stored_manifest
from gpulayer.files.serving.model_files import describe
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.serving.model_names import ModelName
from gpulayer.model.trees.weights import Manifest, key_of, parse_reference

# The hub may already have taken 25 of the 30 seconds that a client waits.
SEARCH_SECONDS_MAX = 4.5


async def stored_model(
    node: NodeFacade, caller: Caller, name: ModelName, *, with_code: bool
) -> tuple[str, ModelFacts] | None:
    """Return the reference and the facts of a stored copy of the model that the caller may use, if there is one."""
    with trio.move_on_after(SEARCH_SECONDS_MAX):
        for reference in await _candidates(node, name):
            manifest = await stored_manifest(node, reference)
            if manifest is None or not may_use_unchecked(node, manifest, caller.name, is_user=caller.user is not None):
                continue
            # Another copy may have the wanted quantization, or the files that this one leaves out.
            with suppress(GpulayerError):
                facts = await describe_stored(node, manifest, name.quantization)
                has_its_code = not facts.has_code or any(file.path.endswith(".py") for file in manifest.files)
                if has_its_code or not with_code:
                    return reference, replace(facts, patterns=parse_reference(reference).patterns)
    return None


async def uploaded_model(node: NodeFacade, upload: str, job_name: str, *, with_code: bool) -> ModelFacts:
    """Return the facts of the upload that a job serves. Raises GpulayerError."""
    manifest = await manifest_of(node, upload, "")
    facts = await describe_stored(node, manifest, "")
    if with_code and facts.has_code and not any(file.path.endswith(".py") for file in manifest.files):
        hint = f"name its files again: gpulayer serve PATH --update --name {job_name} -- --trust-remote-code"
        raise Refused(f"the weights of {job_name} were stored without the model's code", hint=hint)
    return facts


async def _candidates(node: NodeFacade, name: ModelName) -> list[str]:
    """Return the stored references that the name may mean. The one that a job was last given comes first."""

    def matches(reference: str) -> bool:
        stored = parse_reference(reference)
        # Only the hub knows the commit of a tag, or of another branch than the default one.
        is_revision = name.revision in ("", "main", stored.revision)
        return stored.scheme == "hf" and stored.name.lower() == name.repository.lower() and is_revision

    found = sorted(filter(matches, await _stored_references(node)))
    jobs = sorted(node.cluster.state.jobs.values(), key=lambda job: job.submitted_at_index)
    used_at = {each: job.submitted_at_index for job in jobs for each in job.spec.requirements.weights}
    return sorted(found, key=lambda each: (-used_at.get(each, 0), -node.weights.store.used_at_utc(key_of(each))))


async def _stored_references(node: NodeFacade) -> set[str]:
    known = {key: each.manifest.reference for key, each in node.weights.store.sets.items()}
    covered = set(known)
    asked = []
    for peer in node.peers.table().nodes.values():
        keys = set(peer.facts.capabilities.weights) if peer.facts and peer.state == "alive" else set()
        if not peer.is_self and not keys <= covered:
            covered |= keys
            asked.append(peer.id)
    # A slow node must leave time to read the files.
    answers = await held_sets.on_each(node, dict.fromkeys(asked), within_seconds=SEARCH_SECONDS_MAX / 3)
    return {*known.values(), *(each.reference for held in answers.found.values() for each in held)}


async def describe_stored(node: NodeFacade, manifest: Manifest, quantization: str) -> ModelFacts:
    files = {file.path: file for file in manifest.files}
    holders = [each for each in holders_of(node, manifest.reference) if each != node.node_id]

    def read(path: str, start: int, end: int) -> bytes:
        return trio.from_thread.run(node.weights.read, files[path], start, end, holders)

    sizes = {path: file.size for path, file in files.items()}
    return await trio.to_thread.run_sync(partial(describe, sizes, read, quantization, is_filtered=True))
