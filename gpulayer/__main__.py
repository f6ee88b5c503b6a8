"""Run the command line as `python -m gpulayer`."""

import sys

from gpulayer.cli.app import main

sys.exit(main())
