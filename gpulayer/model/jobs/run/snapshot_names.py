"""Recognize a snapshot in a path, by the end of its name. Pure.

In `.gpulayer/runs/train-20270301-091500-7f3a/out`, the *tag* is `20270301-091500-7f3a`. It is the same in an absolute
path, in a relative one, and through any link to the project.
"""

import re

TAG_PATTERN = "[0-9]{8}-[0-9]{6}-[0-9a-f]{4}"
TAGS_MAX = 1000
_TAG = re.compile(f"-({TAG_PATTERN})(?![0-9a-z-])")


def tags_in(text: str) -> list[str]:
    """A snapshot's path has one for each snapshot that contains it, and its own comes last."""
    return _TAG.findall(text)
