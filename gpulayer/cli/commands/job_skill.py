"""gpulayer job skill."""

import sys
from importlib.resources import files

from gpulayer.cli.help.declaration import Help


@Help(examples={"Print it.": "gpulayer job skill"})
def job_skill() -> None:
    """Print the SKILL.md that teaches a coding agent to run experiments.

    Save it in a directory named gpulayer among your agent's skills, such as .claude/skills/gpulayer/SKILL.md.
    """
    sys.stdout.buffer.write(files("gpulayer").joinpath("cli/SKILL.md").read_bytes())
