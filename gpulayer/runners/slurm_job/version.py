"""The answer of every command to --version."""

ARGUMENTS = (["--version"], ["-V"])
# Tools choose their options by this number. The form is that of Debian's `slurm-wlm 22.05.8`.
TEXT = "slurm-gpulayer 22.05.0"
