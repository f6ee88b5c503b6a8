"""Test that the views of a job cover its fields."""

from gpulayer.model.state.cluster import Job
from gpulayer.model.state.job_views import queueing, results, revisions, scaling, serving

# `Job` itself has the methods for these.
IDENTITY = ("id", "name", "number", "submitted_at_utc", "submitted_at_index")
PROGRESS = ("replicas", "tasks", "stopping", "outcome", "ended_at_utc", "skipped_attempts", "outlasts_outages")
ACCESS = ("owner", "agent", "declared_access", "gets_created_account", "is_under_memory_policy")
PORTS = ("closes_by_access", "open_revisions", "revision_needing_filter")


def test_each_field_of_a_job_belongs_to_one_subject():
    views = (queueing, results, revisions, scaling, serving)
    subjects = [IDENTITY, PROGRESS, ACCESS, PORTS, *(view.FIELDS for view in views)]
    assert sorted(name for fields in subjects for name in fields) == sorted(Job.__struct_fields__)
