"""Rewrite every generated file: the blocking client, typed lists, references, cluster schema and format lock."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def main():
    # Each step has its own process, because it imports what the one before has written.
    for module in ("house.blocking_client", "house.typed_lists", "house.references", "formats.lock"):
        subprocess.run([sys.executable, "-m", f"tests.{module}"], cwd=ROOT, check=True)
    schema = subprocess.check_output([sys.executable, "-m", "gpulayer", "apply", "--schema"], cwd=ROOT)
    (ROOT / "docs/cluster.schema.json").write_bytes(schema)


if __name__ == "__main__":
    main()
