"""Copy a tree through its frames."""

from contextlib import closing

from gpulayer.files.transfers.tree_copy import frames_of, name_of
from gpulayer.files.transfers.tree_receiver import TreeReceiver


def receive(frames, destination, **options):
    with closing(TreeReceiver(str(destination), **options)) as receiver:
        assert [receiver.take(frame) for frame in frames][-1]
    return receiver


def copy(source, destination):
    return receive(frames_of(str(source), name_of(str(source)), may_grow=False), destination)
