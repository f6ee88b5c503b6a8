"""The table in which batch jobs are compared, and the end of a wait for several jobs."""

from typing import Annotated, TypedDict

from gpulayer.model.jobs.warnings import WarningCode
from gpulayer.wire.api.jobs import Named, ReportedValues
from gpulayer.wire.api.schema import Count, Utc, doc


class EarlierJobJson(Named):
    task: Annotated[Count | None, doc("Null for the whole job.")]


class ResultRowJson(Named):
    task: Annotated[Count | None, doc("The task or replica; null if the row stands for the whole job.")]
    owner: str | None
    agent: Annotated[str | None, doc("The id of the agent's token that has submitted it.")]
    state: Annotated[str, doc("waiting, running, succeeded, failed, cancelled or lost.")]
    submitted_at_utc: Utc
    ended_at_utc: Annotated[
        Utc | None, doc("Null while it is live. A large sweep records the end of only the tasks that ended last.")
    ]
    command_line: Annotated[str, doc("As it was typed. After 2,000 characters, it ends with an ellipsis.")]
    commit: str | None
    changes: Annotated[str | None, doc("A digest of the code that is in no commit. Equal for equal code.")]
    directory: Annotated[str | None, doc("Its snapshot or its --workdir, where its outputs are.")]
    project: Annotated[str | None, doc("The root of its project, for a job from `run`.")]
    after: Annotated[
        list[EarlierJobJson], doc("The jobs that it has run after, or whose weights it or its models have had.")
    ]
    warning_codes: Annotated[list[WarningCode], doc("With code_changed, other code has run than the row names.")]
    gpu_hours: Annotated[float | None, doc("Null if they were not recorded.")]
    result: ReportedValues
    final: Annotated[bool, doc("The result is from the attempt that has ended the job or the task.")]
    missing: Annotated[bool, doc("It has ended, and its result is only in a sandbox that cannot be read.")]
    note: Annotated[str | None, doc("Why the result is absent, or may mislead.")]


class ResultRowsJson(TypedDict):
    rows: list[ResultRowJson]
    next: Annotated[str | None, doc("The cursor of the next page.")]


class EndedJobJson(Named):
    state: Annotated[str, doc("succeeded, failed, cancelled or lost.")]


class FirstEndJson(TypedDict):
    ended: Annotated[EndedJobJson | None, doc("Null in the first document, if all jobs are live.")]
