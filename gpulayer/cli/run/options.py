"""The options of `submit` that `run` takes too."""

from gpulayer.cli.jobs.job_options import FLAGS
from gpulayer.model.errors import InvalidRequest

_NEED_A_SANDBOX = ("bundle", "image", "shm_size", "pull", "reuse", "checkpoint_every")
JOB_FLAGS = {key: flag for key, flag in FLAGS.items() if flag.option.is_for("batch") and key not in _NEED_A_SANDBOX}
ONLY_FOR_SUBMIT = frozenset((*(FLAGS.keys() - JOB_FLAGS.keys()), "service", "cron", "target"))


def only_for_submit(key: str) -> InvalidRequest:
    option = key.replace("_", "-")
    message = f"run has no option --{option}, because it runs a batch job once, in your own directory"
    return InvalidRequest(message, hint=f"remove it, or use gpulayer submit --{option}", field=option)
