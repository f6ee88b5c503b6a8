"""The Git state of a bundle's directory: a commit id, followed by `-dirty` if the files differ from it."""

import re

# A header, unlike a key of the body, is no part of a request's identity.
GIT_HEADER = "Gpulayer-Git"
GIT_PATTERN = re.compile(r"[0-9a-f]{40}(?:[0-9a-f]{24})?(?:-dirty)?")
DIRTY = "-dirty"


def git_variables(state: str | None) -> dict[str, str]:
    if state is None:
        return {}
    return {"GPULAYER_GIT_COMMIT": state.removesuffix(DIRTY), "GPULAYER_GIT_DIRTY": str(int(state.endswith(DIRTY)))}
