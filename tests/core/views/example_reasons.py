"""Give each declared reason an example, as the rule that raises it would word it."""

from typing import NamedTuple

from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.reasons import (
    batches,
    checkpoints,
    commands,
    containers,
    engines,
    exits,
    files,
    gpus,
    health,
    nodes,
    queue,
    service_files,
    services,
    starts,
)
from gpulayer.model.reasons.reason import Reason

NOW = 1_800_000_000.0
GIB = 2**30
EXIT_1 = exits.EXIT_NONZERO.reason("exit code 1 after 4 s")


class Example(NamedTuple):
    job: str
    """`train` is a batch job, and `web` a service."""
    reason: Reason
    in_states: tuple[str, ...] = ()
    """Empty for every state that the reason declares."""


def train(reason, *states):
    return Example("train", reason, states)


def web(reason, *states):
    return Example("web", reason, states)


EXAMPLES = [
    # The queue
    train(queue.QUEUED.reason("queued for placement")),
    train(queue.NO_CAPACITY.reason("0 of 1 GPU free on gpu1")),
    train(queue.NEVER_FITS.reason("no node can run this job: only 1 matching GPU on gpu1, 4 needed")),
    train(queue.BLOCKED.reason("the job cannot start beside chat: such a service never yields")),
    train(queue.QUOTA.reason("the GPU quota of alice is 2: 2 in use, 1 more needed")),
    train(queue.GPU_HOURS_SPENT.reason("alice has used all 100 GPU-hours of this month")),
    train(queue.deferred_until(NOW + 7200)),
    train(queue.PREEMPTING.reason("making room: waiting for chat.0 to finish and yield on gpu1")),
    train(queue.PREEMPTED.reason("preempted by urgent (priority 90)")),
    train(queue.NOT_ACCEPTED.reason("gpu1 has not accepted it within 30s")),
    # Starts
    train(starts.STARTING.reason("starting run 1")),
    train(starts.SETTING_UP.reason("running the setup command")),
    web(starts.SETUP_FAILED.reason("the setup command exited with code 1 after 4 s")),
    web(starts.BAD_COMMAND.reason("cannot execute 'pyton': No such file or directory")),
    web(starts.BAD_WORKDIR.reason("cannot enter the working directory /srv/app: No such file or directory")),
    web(starts.NO_ACCOUNT.reason("cannot run jobs of alice on gpu1: no such account")),
    web(starts.UNTESTED.reason("web has no replica now, so its start as bob is untested")),
    web(starts.SECRET_UNAVAILABLE.reason("gpu1 cannot decrypt secret HF_TOKEN, because it lacks key 7f3a")),
    web(starts.port_held_by("pid 812 (nginx)", 20000)),
    web(starts.SPAWN_FAILED.reason("cannot start a shim on gpu1: Too many open files")),
    web(starts.CGROUP_UNAVAILABLE.reason("runs without its own cgroup: Permission denied")),
    web(starts.start_failures(3)),
    web(starts.last_starts_failed("web", count=2, last=EXIT_1)),
    # Files
    web(files.FETCHING.reason("fetching Qwen/Qwen3-8B to gpu1: 4GiB of 16GiB"), "waiting", "job"),
    train(files.FETCHING.reason("copying its inputs"), "starting"),
    web(files.BUNDLE_UNAVAILABLE.reason("no reachable node has its bundle")),
    train(files.INPUTS_UNAVAILABLE.reason("prepare has no file data.csv")),
    web(files.WEIGHTS_UNAVAILABLE.reason("cannot fetch Qwen/Qwen3-8B to gpu1: the hub does not respond")),
    web(files.DISK_FULL.reason("cannot prepare the sandbox on gpu1: No space left on device")),
    train(files.sandbox_full(12 * GIB, 10 * GIB)),
    train(files.filling_disk(80 * GIB)),
    train(files.WRITING_RESULTS),
    train(files.NOT_SYNCED.reason("exit code 0 after 4 s, but its results could not be written to disk")),
    # Containers
    web(containers.PULLING.reason("pulling example/app:1 on gpu1: 120MiB so far")),
    web(containers.IMAGE_UNAVAILABLE.reason("cannot pull example/app:1 on gpu1: manifest unknown")),
    web(containers.PULL_FAILED.reason("cannot pull example/app:1 on gpu1: connection refused")),
    web(containers.ENGINE_FAILED.reason("the container engine on gpu1 failed: no response within 60s")),
    # Health
    web(health.NOT_LISTENING.reason("nothing listens on 10.0.0.1:20000 yet")),
    web(health.listens_on_other_address("127.0.0.1", Endpoint(address="10.0.0.1", port=20000))),
    web(health.listens_without_key("0.0.0.0:20000")),
    web(health.TOO_BUSY.reason("pid 4242 listens on 10.0.0.1:20000, but a connection to it failed: timed out")),
    web(health.ONLY_SHELL_LEFT.reason("nothing listens on 10.0.0.1:20000; remaining processes: sh, sleep")),
    web(health.silent_for(300, hint="")),
    web(health.CHECK_PENDING.reason("GET /health has not passed yet: HTTP 503")),
    web(health.CHECK_FAILED.reason("GET /health is failing: HTTP 500")),
    web(health.CHECK_REJECTED.reason("the new health check fails: GET /ready: HTTP 404")),
    web(health.NEVER_READY.reason("not ready within the start timeout of 10m")),
    web(health.UNHEALTHY.reason("GET /health failed 6 times in a row: HTTP 500")),
    web(health.crash_looping("web.0", short_runs=3, last=EXIT_1)),
    # Exits
    web(exits.EXIT_ZERO.reason("exit code 0 after 4 s")),
    web(EXIT_1, "backing_off", "stopping"),
    train(EXIT_1, "ended"),
    web(exits.SIGNAL.reason("signal 9 (SIGKILL) after 4 s")),
    web(
        exits.OUT_OF_MEMORY.reason("out of memory after 4 s (peak 8GiB, limit 8GiB)"),
        "backing_off",
        "stopping",
        "ended",
    ),
    web(exits.OUT_OF_MEMORY.reason(exits.process_killed(8192, None)), "warning"),
    train(exits.TIMEOUT.reason("timed out after 1h")),
    web(exits.INTERRUPTED.reason("the host went down during the run; exit status unknown")),
    web(exits.SUPERVISOR_KILLED.reason("the shim was killed after 4 s; exit status unknown")),
    train(exits.background_work("upload.py")),
    web(exits.LEFT_BACKGROUND_PROCESSES.reason("left 1 process in the background (redis), which was stopped")),
    web(exits.unkillable((4242,))),
    # Commands
    train(commands.CANCELLED.reason("cancelled by alice")),
    train(commands.HELD_BY_USER, "waiting"),
    train(commands.held_for_owner("alice"), "waiting"),
    web(commands.held_for_debugging("web.0"), "unready", "stopping"),
    web(commands.RESTART_BY_USER),
    # Batch jobs
    train(batches.DEPENDENCY.reason("waiting for prepare to succeed")),
    train(batches.DEPENDENCY_FAILED.reason("never started, because prepare failed: exit code 1")),
    train(batches.RETRYING.reason("retry 1 of 3 after: exit code 1 after 4 s")),
    train(batches.REQUEUED.reason("requeued on request")),
    train(batches.superseded_by(2)),
    train(batches.TASKS_FAILED.reason("stopped after 3 tasks failed (--max-failures 3)")),
    train(batches.WAITING_FOR_RANKS.reason("prepared; waiting for the other ranks"), "starting"),
    web(batches.rank_not_running(1), "unready"),
    train(batches.GANG_RESTART.reason("the gang starts again because of replica 1: exit code 1")),
    train(batches.REPLICA_ENDED.reason("replica 1 ended: exit code 1")),
    # Checkpoints
    train(checkpoints.saving_before(queue.PREEMPTED.reason("preempted by urgent"))),
    train(checkpoints.RESTORING.reason("fetching its checkpoint")),
    train(checkpoints.CHECKPOINT_UNAVAILABLE.reason("the checkpoint of replica 0 is only on the lost gpu2")),
    train(checkpoints.CHECKPOINT_LOST.reason("the only node that had its checkpoint has been removed")),
    # Services
    web(services.UPDATING.reason("0 of 1 replicas updated to revision 2")),
    web(services.REPLACED.reason("web.0 is ready on gpu2")),
    web(services.MOVED.reason("web.0 is ready on gpu2"), "stopping"),
    web(services.MOVED.reason("moves to gpu2 when it fits there, and runs here until then"), "warning"),
    web(services.DRAINING.reason("waiting for 2 connections (web was scaled down to 1 replica)")),
    web(services.scaled_down("web", 1)),
    web(services.IDLE.reason("scaled to zero until the next request")),
    web(services.YIELDED.reason("yielded to chat, for which a request waits")),
    web(services.stopped_as_idle(3600), "stopping"),
    train(services.cancelled_as_idle(3600), "ended"),
    web(services.PARKED.reason("stopped until it is resumed")),
    web(services.OPEN_PORT.reason("web is open to other machines at 10.0.0.1:20000, without a key")),
    web(services.CANARY.reason("paused with a canary: 1 of 3 replicas at revision 2")),
    web(services.ON_PROBATION.reason("until revision 2 has been ready for 10m, a second crash restores revision 1")),
    web(services.UNSTABLE.reason("revision 2 has crashed twice, and is not rolled back")),
    # The files of a service
    web(service_files.awaits_host("web.0", "gpu1", how="does not respond")),
    web(service_files.AWAITS_RESTORE.reason("waits for gpu2, which may have newer files than the restored backup")),
    web(service_files.files_lost("web.0", host="gpu1", path="/var/lib/gpulayer/sandboxes/j-abc.0.1/work")),
    web(service_files.FILES_UNAVAILABLE.reason("the files that were loaded for it are not on gpu1")),
    web(service_files.FILES_KEPT.reason("the update has kept its changed config.json")),
    web(service_files.move_failed("web.0", source="gpu1", target="gpu2", cause=files.DISK_FULL.reason("no space"))),
    web(service_files.in_new_directory("web.0", earlier_attempt=1, restore_command=None)),
    # GPUs
    train(gpus.DEVICE_UNAVAILABLE.reason("cannot acquire the assigned GPU: pid 812 (python) uses it")),
    train(gpus.DEVICE_UNHEALTHY.reason("GPU 0 is unhealthy: Xid 79, fallen off the bus")),
    train(gpus.device_lost("GPU 0", node="gpu1", fault="Xid 79, fallen off the bus")),
    web(gpus.GPU_BROKEN.reason("failed after 4 s, on GPU 0 on gpu1: wrong results in the test")),
    web(gpus.devices_not_clear("the driver still lists pid 4242")),
    train(gpus.gpu_shared("GPU 0", "pid 812 (python of user bob) holds 20GiB")),
    train(gpus.gpus_not_held("train.0", ["GPU 1"])),
    web(gpus.NO_GPU_INDEX.reason("--gpu-ids index: the GPUs of gpu1 have no provable order")),
    train(gpus.UUID_REJECTED),
    train(gpus.DRIVER_TOO_OLD.reason("PyTorch needs a newer driver than 535; the job may be running on the CPU")),
    # Engines
    web(engines.running_on_cpu(hint="")),
    web(engines.built_without("AVX2", hint="")),
    web(engines.BUILD_REPLACED.reason("vLLM failed on gpu1: no kernel for this GPU; switched to llama.cpp")),
    web(engines.BUILD_FAILED.reason("vLLM failed on gpu1: no kernel for this GPU")),
    # Nodes
    train(nodes.NODE_SUSPECT.reason("gpu1 is suspect: no response for 3s")),
    train(nodes.NODE_UNSUPERVISED.reason("gpu1 is unsupervised: daemon unreachable for 17s (the host is up)")),
    web(nodes.NODE_SILENT.reason("gpu1 is silent: unreachable for 42s")),
    train(nodes.node_unreachable("gpu1")),
    train(nodes.NODE_LOST.reason("gpu1 unreachable for 24h")),
    web(nodes.node_shut_down("gpu1", how="shut down at 07:55 UTC", wait_seconds=900)),
    web(nodes.SHUTDOWN.reason("the host is shutting down")),
    web(nodes.awaits_end_of_maintenance("gpu1", hint="run `gpulayer node uncordon gpu1`"), "waiting", "unready"),
    train(nodes.NODE_DRAINED.reason("the drain deadline of node gpu1 has passed"), "stopping", "ended", "job"),
    web(nodes.address_lost("gpu1", "10.0.0.1")),
    web(nodes.NO_CURRENT_ORDERS.reason("found at daemon startup; waiting for assignments from the leader")),
]
