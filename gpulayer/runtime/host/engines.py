"""Find the inference engines that jobs can run on this host."""

import shutil

from gpulayer.core.serving.engines import BUILT_IN, INSTALLED


def installed_engines(path: str) -> dict[str, str]:
    """Return a label for each engine whose program is on this PATH."""
    return {
        name: INSTALLED for name, each in BUILT_IN.items() if each.program and shutil.which(each.program, path=path)
    }
