from gpulayer.model.state import job_views
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.job_views import queueing, results, revisions, scaling, serving


def test_each_field_of_a_job_belongs_to_one_subject():
    subjects = [view.FIELDS for view in (queueing, results, revisions, scaling, serving)]
    subjects += [job_views.IDENTITY, job_views.PROGRESS, job_views.ACCESS]
    assert sorted(name for fields in subjects for name in fields) == sorted(Job.__struct_fields__)
