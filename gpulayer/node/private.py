"""Start optional/local/node.py. Earlier releases start and recognize a local run's node by this name."""

import os
import sys

from gpulayer.optional.local.node import main

if __name__ == "__main__":
    code = main(sys.argv[1:])
    sys.stderr.flush()
    # Skip interpreter shutdown, which the parent would wait for. The kernel releases everything.
    os._exit(code)
