"""Show what giving an ended job to another owner changes, and when it is refused."""

from msgspec.structs import replace

from gpulayer.core.cluster.access.given_results import give_results, is_personal
from gpulayer.core.cluster.commands import GiveResults
from gpulayer.model.access.people import Person
from gpulayer.model.jobs.files.retention import KEPT_JOBS_MAX, Retention
from tests.core.case_texts import check_cases, effects
from tests.core.cluster.states import batch
from tests.core.sketch import ENDED, job, state


def given(*parts, **fields):
    return effects(give_results, state(*parts, **fields), GiveResults(job="j-train", owner="bob", user="bob"))


def test_only_an_ended_job_goes_to_an_owner_who_may_keep_it(snapshot):
    ended = job(batch(), **ENDED)
    kept = [
        job(batch(f"k{n}"), owner="bob", retention=Retention(kept_at_utc=1.0), **ENDED) for n in range(KEPT_JOBS_MAX)
    ]
    check_cases(
        snapshot,
        {
            "ended": given(ended),
            "of an agent": given(
                replace(ended, agent="t-1", retention=Retention(kept_at_utc=1.0, kept_by_agent="t-1"))
            ),
            "without an owner": given(replace(ended, owner="")),
            "unknown": given(),
            "live": given(job(batch())),
            "reused directory": given(job(batch(reuse="key"), **ENDED)),
            "removed owner": given(ended, removed_people={"bob": Person()}),
            "owner at the limit": given(ended, *kept),
        },
    )


def test_hidden_files_stay_with_their_owner_unless_they_belong_to_a_repository():
    assert [name for name in (".ssh", ".git", ".gitignore", "model.pt") if is_personal(name)] == [".ssh"]
