"""Copy the working directory that a requeued attempt has left, from whichever node has it."""

from pathlib import Path

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.result_streams import ReadRequest, Sink, read_from
from gpulayer.files.transfers.tree_receiver import TreeReceiver
from gpulayer.model.errors import NotFound
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.session import Frame, Kind


async def provide_requeued_files(node: NodeFacade, attempt: AttemptId, holder: NodeId, directory: Path) -> list[str]:
    """Merge the files into `directory`, and return the paths that were left out.

    Raises GpulayerError, and Unreachable if another try may succeed.
    """
    has_room = node.restorer.store.has_room_for_attempt
    tree = await trio.to_thread.run_sync(
        lambda: TreeReceiver(str(directory), name=".", is_for_its_job=True, has_room=has_room)
    )

    def take(frames: list[Frame]) -> None:
        for frame in frames:
            if frame.kind != Kind.TASK:
                tree.take(frame)
            elif problem := frame.fields(problem=str)[0]:
                raise NotFound(problem)

    try:
        asked = ReadRequest(".", (), [str(attempt)], {}, is_for_its_job=True)
        await read_from(node, holder, asked, Sink(take))
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(tree.close)
    return [each.removeprefix("./") for each in tree.skipped]
