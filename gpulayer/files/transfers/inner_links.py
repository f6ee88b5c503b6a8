"""Make the links of a service's directory independent of where that directory is. Blocks."""

import os
from pathlib import PurePosixPath


def relative_if_inside(work: str, link: str, target: str) -> str:
    """Return the target that leads to the same place in a copy of `work`. `link` is relative to `work`.

    For example, `ln -s $PWD/releases/1 current` gets the target `releases/1`. A service may have seen its directory
    under several paths, because the `work` of each later attempt is a link to it.
    """
    if not os.path.isabs(target):
        return target
    place = PurePosixPath(target)
    for top in reversed((place, *place.parents)):
        # Only a likely path is resolved, because any other may be on a mount that hangs.
        if top.name in ("work", os.path.basename(work)) and os.path.realpath(top) == os.path.realpath(work):
            return str(PurePosixPath("../" * link.count("/"), place.relative_to(top)))
    return target
