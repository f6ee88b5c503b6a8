"""Delete the stored variables of the jobs from `gpulayer run` that have ended. Only the leader's answer decides."""

from contextlib import suppress

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.jobs.origins import origin_uses
from gpulayer.core.cluster.jobs.origins import is_needless
from gpulayer.model.errors import GpulayerError
from gpulayer.runtime.ticks import next_tick

LEADER_POLL_SECONDS = 1.0
# On a shared home, every node of the cluster asks.
FOLLOWER_POLL_SECONDS = 5.0
# Keeps a request below the size limit of a body.
IDS_PER_REQUEST_MAX = 10_000


async def remove_needless_origins(node: NodeFacade) -> None:
    """Run until cancelled."""
    store = node.replicas.supervisor.origins
    held_since: dict[str, float] = {}
    while True:
        await next_tick(LEADER_POLL_SECONDS if node.cluster.leads else FOLLOWER_POLL_SECONDS)
        now = trio.current_time()
        ids = store.ids()
        held_since = {id: held_since.get(id, now) for id in ids}
        for start in range(0, len(ids), IDS_PER_REQUEST_MAX):
            with suppress(GpulayerError, OSError):  # the next round tries again
                uses = await origin_uses.on_leader(node, ids[start : start + IDS_PER_REQUEST_MAX])
                needless = {id for id, use in uses.items() if is_needless(use, now - held_since[id])}
                if needless:
                    await trio.to_thread.run_sync(store.remove, needless, abandon_on_cancel=True)
