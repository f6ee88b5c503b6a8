"""Run rows of the table of real starts, as root, and record their results in starts.json.

    python -m tests.null_gpu                 # the rows that the file lacks, so a run can be resumed
    python -m tests.null_gpu '5090-*'        # these rows, again

Review the difference. The output of each start is in ~/.cache/gpulayer-tests/null-gpu/logs.
"""

import argparse
import os
import sys
import traceback
from concurrent.futures import ProcessPoolExecutor
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

import pytest

from gpulayer.files.serving.local_models import describe_local
from tests.null_gpu import models, starts, table
from tests.null_gpu.engines import VLLM_WHEELS, installed
from tests.null_gpu.rows import MODELS, ROWS


def run_and_record(path, row):
    """Return whether the row has a result."""
    try:
        results = starts.run(row)
    except (Exception, pytest.skip.Exception, pytest.fail.Exception):  # noqa: BLE001  (the other rows go on)
        print(f"{row.name}: no result\n{traceback.format_exc()}", flush=True)
        return False
    directory = models.directory_of(MODELS[row.model], installed(VLLM_WHEELS).python)
    table.record(row, results, describe_local(str(directory)).facts, path)
    for each in results:
        print(f"{row.name}: {each.build}: {each.outcome} {each.detail}", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", metavar="ROW", help="a row's name, or a pattern")
    parser.add_argument("--file", type=Path, default=table.PATH, help="record the results there")
    parser.add_argument("--jobs", type=int, default=2, help="how many rows run at a time; each needs 4 GiB of memory")
    given = parser.parse_args()
    os.environ["GPULAYER_CONTAINER_ENGINE"] = "off"
    given.file.touch()
    if given.patterns:
        names = [name for name in ROWS if any(fnmatchcase(name, each) for each in given.patterns)]
        if not names:
            parser.error(f"no row has such a name; there are {', '.join(ROWS)}")
    else:
        names = [name for name in ROWS if name not in table.read(given.file).rows]
    with ProcessPoolExecutor(given.jobs) as pool:
        done = list(pool.map(partial(run_and_record, given.file), [ROWS[name] for name in names]))
    return 0 if all(done) else 1


if __name__ == "__main__":
    sys.exit(main())
