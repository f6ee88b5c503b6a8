"""Translate a script as `gpulayer sbatch` does, without a daemon."""

import shlex
from datetime import datetime
from pathlib import Path

from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.optional.slurm.cli.nodes import Cluster
from gpulayer.optional.slurm.cli.options import merged, parse_arguments, parse_directives, submit_keys
from gpulayer.optional.slurm.cli.surroundings import Directory
from gpulayer.optional.slurm.cli.translation import Script, Surroundings, Translation, translate

NOW = datetime(2030, 3, 10, 14)


def translated(
    directives: str,
    typed: str = "",
    body: str = "true",
    *,
    cluster: Cluster | None = None,
    directory: Path = Path("/nonexistent"),
    **environ: str,
) -> Translation:
    """Directives are separated by `; `. With one of them, the body starts in line 3."""
    text = "\n".join(["#!/bin/bash", *(f"#SBATCH {line}" for line in directives.split("; ")), body])
    given, arguments = parse_arguments(shlex.split(typed))
    found, notes = parse_directives(text, "job.sh", given)
    options = merged(found, given)
    around = Surroundings(environ, NOW, Directory(str(directory), is_shared="chdir" in options), cluster)
    keys, more = translate(options, Script("job.sh", text, arguments, "job.sh"), submit_keys(given), around)
    request_from_keys(keys | {"env": [each for each in keys["env"] if "=" in each]})
    return Translation(keys, notes + more)
