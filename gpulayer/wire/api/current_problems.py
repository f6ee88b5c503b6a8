"""The JSON form of the cluster's current problems. Pure."""

from collections.abc import Iterable
from typing import Annotated, Literal, TypedDict

from gpulayer.model.reasons.services import OPEN_PORT
from gpulayer.model.state.problem import OWNER_LOCKED_OUT, Problem
from gpulayer.wire.api.schema import doc


class CurrentProblemJson(TypedDict):
    code: str
    severity: Annotated[Literal["error", "warning"], doc("An error means that a fault of the cluster stops work.")]
    text: str
    hint: Annotated[str, doc("The next step.")]
    node: Annotated[str | None, doc("The node's name, for a problem of a node.")]
    job: Annotated[str | None, doc("The job's name, for a problem of a job.")]
    job_id: str | None
    user: Annotated[str | None, doc("The job's owner, if it was submitted with the role user.")]


def problem_to_json(problem: Problem) -> CurrentProblemJson:
    job = problem.job
    return {
        "code": problem.code,
        "severity": problem.severity,
        "text": problem.text,
        "hint": problem.hint,
        "node": problem.node or None,
        "job": job.name if job else None,
        "job_id": job.id if job else None,
        "user": (job.spec.requirements.user or None) if job else None,
    }


def problems_for_user(problems: Iterable[CurrentProblemJson], user: str) -> list[CurrentProblemJson]:
    """Replace the hints that a caller with the role `user` cannot follow, or may not read."""
    # Nobody is shown the way around another owner's keys.
    shown = (problem for problem in problems if problem["code"] != OPEN_PORT.code or problem["user"] == user)
    # That a classmate is suspended is no user's business.
    shown = (problem for problem in shown if problem["code"] != OWNER_LOCKED_OUT)
    return [{**problem, "hint": _hint_for_user(problem, user)} for problem in shown]


def _hint_for_user(problem: CurrentProblemJson, user: str) -> str:
    if problem["job"] is None:
        return f"ask an administrator: {problem['hint']}"
    if problem["user"] != user:
        return "only its owner or an administrator can act on it"
    return problem["hint"]
