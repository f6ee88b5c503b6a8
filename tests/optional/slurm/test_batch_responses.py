"""List batch jobs by their numbers, requeue them and signal them, as Slurm's commands do."""

import pytest

from tests.api.lab import Lab

SLURM = {"slurm": True, "workdir": "/home/alice"}


@pytest.fixture(scope="module")
def with_batches():
    lab = Lab()
    lab.ran(lab.alice, "done")
    lab.run(lab.alice, "sweep", completions=3)
    lab.serve(lab.alice, "web")
    lab.run(lab.bob, "other")
    return lab


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", ["sweep", "other"]),
        ("state=all", ["done", "sweep", "other"]),
        ("state=all&mine=true", ["done", "sweep"]),
        ("state=all&numbers={done}", ["done"]),
        ("state=all&numbers={task},{other}", ["sweep", "other"]),
        ("numbers=1,999999", []),
        ("id={id}", ["other"]),
    ],
)
def test_batch_jobs_are_selected_by_number_id_owner_and_state(with_batches, query, expected):
    done, sweep, other = map(with_batches.job, ("done", "sweep", "other"))
    query = query.format(done=done.number, task=sweep.number + 2, other=other.number, id=other.id)
    assert [each["name"] for each in with_batches.alice.quietly.get(f"/v1/batches?{query}")["jobs"]] == expected


def test_a_full_page_has_a_cursor_unless_it_is_the_last(with_batches, monkeypatch):
    monkeypatch.setattr("gpulayer.optional.slurm.api.batches.JOBS_PER_PAGE_MAX", 1)
    first = with_batches.bob.quietly.get("/v1/batches")
    second = with_batches.bob.quietly.get(f"/v1/batches?cursor={first['next']}")
    assert [each["name"] for each in first["jobs"] + second["jobs"]] == ["sweep", "other"]
    assert second["next"] is None


def test_a_batch_job_is_described_in_the_terms_of_slurm(snapshot):
    lab = Lab()
    env = {"SLURM_JOB_NAME": "My run", "SLURM_JOB_PARTITION": "gpu"}
    lab.run(lab.alice, "gang", nodes=2, gpus=1, cpus=4, env=env, timeout_seconds=60, **SLURM)
    lab.run(lab.alice, "sweep", completions=3, parallelism=1, cpus=2, env=env)
    lab.finish("sweep", 3)
    lab.alice.get("/v1/batches?state=all")
    for client in (lab.bob, lab.rita):
        assert client.quietly.get("/v1/batches")["jobs"][0]["workdir"] is None
    assert lab.transcript == snapshot


def test_only_a_running_job_from_sbatch_is_requeued_or_signalled(snapshot):
    lab = Lab()
    lab.run(lab.alice, "plain")
    lab.ran(lab.alice, "done", **SLURM)
    lab.run(lab.alice, "sweep", completions=2, parallelism=2, node="gpu2", **SLURM)
    lab.submit(lab.alice, "queued", **SLURM)
    for name in ("plain", "done", "queued", "sweep.1"):
        lab.alice.post(f"/v1/jobs/{name}/signal", {"signal": "USR1"})
        lab.alice.post(f"/v1/jobs/{name}/requeue")
    assert lab.transcript == snapshot
