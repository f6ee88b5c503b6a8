"""Replace the names and addresses of hosts in a text that is meant for a bug report. Pure."""

import re
from collections.abc import Callable, Mapping

_ADDRESS = r"\d{1,3}(?:\.\d{1,3}){3}(?!\.\d)|(?:[0-9a-f]{1,4}:){7}[0-9a-f]{1,4}|[0-9a-f:]*::[0-9a-f:]+"
# A name with two dots, or one before a port or in a URL. Files such as libcuda.so.1 end in a number or follow a slash.
_HOST = r"(?<=://)[\w.-]+|(?<!/)(?:[a-z0-9-]+\.){2,}[a-z]{2,}|(?<!/)[a-z0-9-]+\.[a-z]{2,}(?=:\d)"
_HOME = r"(?<=/home/)[^/\s]+"


def anonymizer(aliases: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that replaces the given names by their aliases, and hides other hosts and home directories."""
    known = "|".join(map(re.escape, sorted(filter(None, aliases), key=len, reverse=True))) or "(?!)"
    pattern = re.compile(rf"(?<![\w.-])(?:({_HOST}|{_ADDRESS}|{_HOME})|({known}))(?![\w-])")
    return lambda text: pattern.sub(lambda found: aliases.get(found[0], "[hidden]"), text)
