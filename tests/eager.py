"""Make gpulayer's lazy imports eager in the tests' own process.

A lazy name keeps what it finds at its first use, which could be a stand-in that one test has put there.
"""

import sys

sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("gpulayer."))
