"""Declare the warnings that stay with a job. A reason explains a state, and a warning casts doubt on a result.

To add one, put its code into `WarningCode` (model/jobs/warnings.py), give that code a feature level, and declare it
here. The manual's table is generated from this module.
"""

from msgspec import Struct

from gpulayer.model.jobs.warnings import WarningCode


class WarningKind(Struct, frozen=True, kw_only=True):
    code: WarningCode
    """Programs read it and the log stores it, so a released code never changes."""
    meaning: str
    """Its links are relative to docs/."""
    remedy: str


WARNING_KINDS = (
    WarningKind(
        code="code_changed",
        meaning="The job started with changed files, as after `job release`, so the recorded commit is not what ran.",
        remedy="Submit with `--private-copy`, which [freezes the code](reference/snapshots.md).",
    ),
    WarningKind(
        code="code_unknown",
        meaning="The node could not compare the job's code with the record of the submit.",
        remedy="If you have edited the code while the job waited, run the job again.",
    ),
    WarningKind(
        code="input_changed",
        meaning="The job got other files than you may expect, such as data that has changed since the submit.",
        remedy="Check the files that the warning names before you compare the result with others.",
    ),
    WarningKind(
        code="project_changed",
        meaning="Files that the job's snapshot shares with the project were overwritten or removed while it ran.",
        remedy="Save results under `outputs`, and not under `links`.",
    ),
    WarningKind(
        code="tasks_overwrite",
        meaning="The tasks of a sweep seem to have written the same files.",
        remedy="Save to `out/$GPULAYER_INDEX`, or submit with `--private-copy`.",
    ),
    WarningKind(
        code="environment_changed",
        meaning="The job has installed its snapshot into the project's Python environment.",
        remedy="Run the command in the warning, which repairs the environment.",
    ),
    WarningKind(
        code="background_stopped",
        meaning=(
            "The job succeeded, but its [background processes](reference/run.md#background-processes) were stopped. "
            "The jobs that run after it inherit this warning."
        ),
        remedy="End the script with `wait`, or stop those processes in the script.",
    ),
    WarningKind(
        code="process_killed",
        meaning="A process was killed at the job's [memory limit](reference/jobs.md#limits), but the job went on.",
        remedy="Check the result. Raise the limit with the option that the warning names, or use less memory.",
    ),
    WarningKind(
        code="connections_dropped",
        meaning=(
            "A gateway has [dropped a write](reference/uses.md#writing-without-reading) of the job to a used service, "
            "or has reset connections at a [limit](reference/uses.md#limits)."
        ),
        remedy="Send the data again. Let the program wait for a response, or keep fewer connections open.",
    ),
    WarningKind(
        code="driver_too_old",
        meaning="PyTorch has reported that the host's driver is too old, so the job may have run on the CPU.",
        remedy="Install a build of PyTorch that suits the driver, or upgrade the driver.",
    ),
    WarningKind(
        code="bad_result",
        meaning="The file `$GPULAYER_RESULT` is not a valid [result](reference/reported-results.md).",
        remedy="Correct what the program writes there.",
    ),
    WarningKind(
        code="old_weights",
        meaning="The job has the weights of an earlier training, and not those of the latest one.",
        remedy="Serve the new weights, and then submit the job again.",
    ),
    WarningKind(
        code="weights_changed",
        meaning="A model that the job uses got other weights while the job ran, so its results may mix both.",
        remedy="Run the job again.",
    ),
    WarningKind(
        code="doubtful_weights",
        meaning="The weights of a model that the job uses may not be what their training has produced.",
        remedy="Read the warning in the model's status, and train again if it applies.",
    ),
)
