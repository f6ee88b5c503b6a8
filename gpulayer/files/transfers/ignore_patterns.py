"""Match one path against the patterns of an ignore file, as Git does while it walks a directory.

pathspec also applies a pattern to everything below a matching directory, so `!src` would include `src/.env` again, and
`data/**` would exclude `data` itself. A marker after both the pattern and the path restricts a match to the whole path.
"""

import re

from pathspec import GitIgnoreSpec

_END = "\0"
_UNESCAPED_TRAILING_SPACES = re.compile(r"(?<![\\ ]) +$")


class IgnorePatterns:
    def __init__(self, text: str) -> None:
        """Raises ValueError for an invalid pattern."""
        for_files = []
        for_directories = []
        for line in text.split("\n"):
            line = _UNESCAPED_TRAILING_SPACES.sub("", line)
            pattern = line.removesuffix("/")
            if pattern in ("", "!") or pattern.startswith("#"):
                continue
            if pattern.endswith("/**"):
                pattern += "/*"
            pattern += _END
            for_directories.append(pattern)
            if not line.endswith("/"):
                for_files.append(pattern)
        try:
            self._for_files = GitIgnoreSpec.from_lines(for_files)
            self._for_directories = GitIgnoreSpec.from_lines(for_directories)
        except re.error as error:
            raise ValueError(error.msg) from None

    def excludes(self, path: str) -> bool | None:
        """Return the last matching pattern's verdict, or None. A directory's path ends with a slash."""
        patterns = self._for_directories if path.endswith("/") else self._for_files
        return patterns.check_file(path.removesuffix("/") + _END).include
