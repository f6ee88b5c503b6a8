"""Where a step's tasks run, and which GPUs they get."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.runners.slurm_job import hostlist, layout, step_options
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.task_environment import host_rendezvous, mover, places

JOB = layout.Allocation(["a", "b", "c"], cpus=4, gpus=4)
WORDS = "-N0 -N1 -N2 -N1-9 -N4 -n0 -n1 -n2 -n7 -c2 -c9 -r1 -r3 -wb -wa,c -xa -xa,b,c --exact --overlap --gres=gpu:1"
MORE_WORDS = "--gres=none --gres=gpu:4 --gpus=3 --gpus-per-task=1 --ntasks-per-node=2 --ntasks-per-gpu=2 -mcyclic"
STEPS = st.lists(st.sampled_from(f"{WORDS} {MORE_WORDS}".split()), max_size=4)


def options_of(*words):
    return step_options.parse([*words, "true"])[0]


@given(st.lists(st.tuples(STEPS, st.booleans()), max_size=12))
def test_steps_hold_nothing_twice_and_each_fits_an_idle_job(steps):
    ledger, running = layout.Ledger(JOB), {}
    for number, (words, ends_oldest) in enumerate(steps):
        options = options_of(*words)
        try:
            request = layout.request_of(options, {}, JOB, may_float=True)
        except CommandError:
            continue
        assert layout.Ledger(JOB).place(0, request) is not None
        assert min(request.counts) > 0
        tasks = layout.task_ids(request.counts, is_cyclic="distribution" in options)
        assert sorted(each for node in tasks for each in node) == list(range(sum(request.counts)))
        assert list(map(len, tasks)) == request.counts
        if placement := ledger.place(number, request):
            running[number] = request, placement
            assert len(set(placement.ranks)) == len(request.counts)
            assert not {JOB.names[rank] for rank in placement.ranks} & set(options.get("exclude", "").split(","))
        cpus, gpus = Counter(), Counter()
        for each, placed in running.values():
            for rank, own in zip(placed.ranks, placed.gpus, strict=True):
                cpus[rank] += each.cpus
                gpus.update((rank, gpu) for gpu in own if each.holds_gpus)
        assert max(cpus.values(), default=0) <= JOB.cpus
        assert max(gpus.values(), default=0) <= 1
        if ends_oldest and running:
            ledger.release(min(running))
            del running[min(running)]


@pytest.mark.parametrize(
    ("words", "seen"),
    [
        ("--gpu-bind=closest", ["0123"] * 4),
        ("--gpus-per-task=1", ["0", "1", "2", "3"]),
        ("--gpus-per-task=1 --gpu-bind=none", ["0123"] * 4),
        ("--gpu-bind=verbose,per_task:2", ["01", "23", "01", "23"]),
        ("--ntasks-per-gpu=2", ["0", "0", "1", "1"]),
        ("--gpu-bind=map_gpu:3*2,0", ["3", "3", "0", "3"]),
        ("--gpu-bind=mask_gpu:0x3,c", ["01", "23", "01", "23"]),
    ],
)
def test_gpus_are_bound_as_sruns_manual_says(words, seen):
    bound = layout.bound_gpus(options_of(*words.split()), {}, [0, 1, 2, 3], tasks=4)
    assert ["".join(map(str, each)) for each in bound] == seen


def test_host_lists_are_expanded_within_a_bound():
    assert hostlist.expand("r[1-2]n[09-10],x") == ["r1n09", "r1n10", "r2n09", "r2n10", "x"]
    assert hostlist.expand("10.0.0.[7,9]\ny") == ["10.0.0.7", "10.0.0.9", "y"]
    for text in ("n[0-999999999]", "n[0-999][0-999]", "n[2-1]", "n[1", "n[]"):
        with pytest.raises(CommandError):
            hostlist.expand(text)


@pytest.mark.parametrize(
    ("command", "changed"),
    [
        (["torchrun", "--rdzv_conf", "timeout=9"], ["torchrun", "--rdzv_conf", "is_host=1,timeout=9"]),
        (["sh", "-c", "torchrun --rdzv-conf='timeout=9'"], ["sh", "-c", "torchrun --rdzv-conf='is_host=1,timeout=9'"]),
        (["torchrun", "--rdzv_conf=is_host=0"], ["torchrun", "--rdzv_conf=is_host=0"]),
    ],
)
def test_the_first_task_serves_the_rendezvous_also_with_settings_of_its_own(command, changed):
    assert host_rendezvous(command, {}) == changed


def test_the_paths_of_weights_and_volumes_become_the_nodes_own():
    first = {"GPULAYER_WEIGHTS_0": "/a/weights/1", "GPULAYER_VOLUME_DATA": "/data", "HOME": "/home/a"}
    other = {"GPULAYER_WEIGHTS_0": "/b/weights/1", "GPULAYER_VOLUME_DATA": "/mnt/data", "HOME": "/home/b"}
    move = mover(places(first), places(other))
    assert move("--in=/a/weights/1/x /data/set:/data") == "--in=/b/weights/1/x /mnt/data/set:/mnt/data"
    assert move("/home/a/data /database ./data ~/data") == "/home/a/data /database ./data ~/data"


@pytest.mark.parametrize(
    ("env", "cpus"),
    [({}, 1), ({"SLURM_CPUS_PER_TASK": "2"}, 2), ({"SLURM_CPUS_PER_TASK": "2", "SRUN_CPUS_PER_TASK": "3"}, 3)],
)
def test_an_exact_step_inherits_the_cpus_of_a_task(env, cpus):
    assert layout.request_of(options_of("-N1", "-n1", "--exact"), env, JOB, may_float=True).cpus == cpus
