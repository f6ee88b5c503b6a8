"""Print this Python's version, packages and paths, without importing a package."""

import json
import re
import sys
from importlib import metadata

found = list(metadata.distributions())
description = {
    "executable": sys.executable,
    "version": f"{sys.version_info.major}.{sys.version_info.minor}",
    # Of two versions of a package, the first on the path is the one that is imported.
    "packages": {re.sub(r"[-_.]+", "-", each.metadata["Name"] or "").lower(): each.version for each in found[::-1]},
    "package_directories": list(dict.fromkeys(str(each.locate_file("")) for each in found)),
}
print(json.dumps(description))
