"""Show how a rerun with a change, and the names after --after, become a job's specification."""

from gpulayer.core.views.dependencies import spec_of_rerun, with_dependency_ids
from gpulayer.core.views.variants import as_variant, check_variant, shared_directory_notes
from gpulayer.model.jobs.files.inputs import Input
from gpulayer.model.state.replicas import Tasks
from tests.core.case_texts import check_cases, differences, tried
from tests.core.cluster.states import batch, service
from tests.core.sketch import job, state

GRID = job(batch("grid", completions=4), tasks=Tasks(pending=(3, 4), succeeded=(1, 2), failed=(2, 3)))
PREP = job(batch("prep"))


def test_only_a_batch_job_or_an_ended_task_has_variants(snapshot):
    def checked(found, task=None, failed=False, resume=False):
        return tried(check_variant, found, task, failed=failed, resume=resume)

    def variant(spec, command, task):
        return differences(spec, as_variant(state(GRID, PREP), spec, command, task))

    check_cases(
        snapshot,
        {
            "service": checked(job(service())),
            "resume": checked(PREP, resume=True),
            "whole job": checked(PREP),
            "no array": checked(PREP, 0),
            "with --failed": checked(GRID, 2, failed=True),
            "running task": checked(GRID, 0),
            "failed task": checked(GRID, 2),
            "no such task": checked(GRID, 9),
            "another command": variant(batch("prep", reuse="key"), ["ls"], None),
            "one task": variant(GRID.spec, None, 2),
            "in a sandbox": shared_directory_notes(PREP, batch()),
            "in a workdir": shared_directory_notes(PREP, batch(workdir="/srv")),
            "in an image": shared_directory_notes(PREP, batch(workdir="/srv", image="ubuntu:24.04")),
        },
    )


def test_a_refused_resume_says_how_another_command_gets_the_checkpoint():
    assert "submit --after-any train:ck" in str(
        tried(check_variant, job(batch("train", checkpoint="ck")), None, failed=False, resume=True)
    )


def test_names_become_ids_tasks_and_inputs(snapshot):
    def resolved(spec):
        return tried(lambda: differences(spec, with_dependency_ids(state(GRID, PREP), spec, "ann")))

    def rerun(**options):
        found = job(batch(**options))
        return tried(lambda: differences(found.spec, spec_of_rerun(state(GRID, PREP, found), found, "ann")))

    check_cases(
        snapshot,
        {
            "names": resolved(batch(after=("prep",), after_any=("grid",))),
            "a path": resolved(batch(after=("prep:out/./model",))),
            "a task": resolved(batch(after=("grid.2",))),
            "a task and its array": resolved(batch(after=("grid", "grid.2"))),
            "no such task": resolved(batch(after=("grid.9",))),
            "a task of no array": resolved(batch(after=("prep.0",))),
            "a service after a task": resolved(service(after=("grid.2",))),
            "each, in an array": resolved(batch(completions=4, after_each=("grid",))),
            "rerun after a task": rerun(after=("j-grid", "j-prep"), after_tasks=(("j-grid", 2),)),
            "rerun without its input": rerun(after=("j-gone",), inputs=(Input(name="gone", path="out", job="j-gone"),)),
        },
    )
