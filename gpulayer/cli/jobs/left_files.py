"""Say where a service's earlier files are, in its status and in the commands that leave them behind."""

from collections.abc import Iterator, Sequence

from gpulayer.cli.render import ago, note, note_hint
from gpulayer.client.internal import new_files
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
from gpulayer.model.units import counted, format_bytes
lazy from gpulayer.wire.api.directories import DirectoryJson, JobDirectoryJson, StayingFilesJson
lazy from gpulayer.wire.api.jobs import JobStatusJson, Named

# Each replica takes a request to its node.
SEARCHED_MAX = 5
NAMED_MAX = 10

_REMARKS = {
    "waiting": "its latest directory",
    "lost": "if it has written any; the node is lost",
    "unreported": "if it has written any; the node has not reported yet",
    "kept": "kept while the service is live",
    "released": "a retention period may delete them",
}


def left_files_lines(status: JobStatusJson) -> Iterator[str]:
    remarks = _REMARKS if status["ended_at_utc"] is None else {**_REMARKS, "kept": "kept with the job"}
    for each in status["left_files"]:
        size = f", {format_bytes(each['bytes'])}" if each["bytes"] else ""
        when = f", left {ago(each['left_at_utc'])} ago" if each["left_at_utc"] else ""
        subject = f"files of {status['name']}.{each['replica']}, attempt {each['attempt']}"
        yield f"{subject}: on {each['node']}{size}{when} ({remarks.get(each['state'], each['state'])})"
        yield from (f"  {line}" for line in command_lines(each))


def command_lines(directory: DirectoryJson) -> Iterator[str]:
    yield f"copy them: {directory['copy_command']}"
    if directory["restore_command"]:
        yield f"put them back: {directory['restore_command']}"


class WrittenFiles:
    """What some replicas of a service have written. Create it before the change that stops them."""

    def __init__(self, job: Job, before: JobStatusJson, indexes: Sequence[int]) -> None:
        self._job = job
        self._replicas = {each["index"]: each for each in before["replicas"]}
        searched = indexes[:SEARCHED_MAX] if before["kind"] == "service" else []
        self._names = {index: names for index in searched if (names := new_files(job, index))}

    def note_left(self, indexes: Sequence[int]) -> None:
        """Say how to get the files of those among the replicas that are losing their directories."""
        if not self._names or not indexes:
            return
        job = self._job
        for index in (each for each in self._names if each in indexes):
            old = self._replicas[index]
            command = f"gpulayer job cp {job.id}.{index}:. {job.name}-files{index or ''} --attempt {old['attempt']}"
            written = ", ".join(self._names[index])
            note(
                f"note: the files that {job.name}.{index} has written ({written}) stay behind on {old['node']}; "
                f"copy them with: {command}"
            )
        if len(self._replicas) > SEARCHED_MAX:
            note_hint(f"other replicas may leave files too; gpulayer job files {job.name} lists all directories")

    def note_left_if_moved(self, index: int) -> None:
        """A replica that is replaced on the same node gets its directory back."""
        if index in self._names:
            node = self._replicas[index]["node"]
            name = f"{self._job.name}.{index}"
            note(f"note: if {name} starts on another node, its files stay on {node}; see: gpulayer job files {name}")

    def note_left_by_update(self) -> None:
        if not self._names:
            return
        try:
            spec = self._job.spec()
            after = self._job.status()
        except GpulayerError:
            return  # the update itself has succeeded
        if spec.get("reuse") or spec.get("stateful"):
            return  # the next instance takes over the directory
        adopted = {
            (each["index"], each["attempt"]) for each in after["replicas"] if each["revision"] == after["revision"]
        }
        self.note_left([index for index, old in self._replicas.items() if (index, old["attempt"]) not in adopted])


def note_directories(directories: Sequence[JobDirectoryJson]) -> None:
    """Name the directories of services that stay on a node which is drained."""
    for each in directories[:NAMED_MAX]:
        name = f"{each['name']}.{each['replica']}"
        what = f"the files of {name}" if each["state"] == "kept" else f"any files that {name} has written"
        note(f"note: {what} stay on {each['node']}; copy them with: {each['copy_command']}")
    if len(directories) > NAMED_MAX:
        others = counted(len(directories) - NAMED_MAX, "more directory stays", "more directories stay")
        note(f"note: {others} there too")


def note_results(jobs: Sequence[Named], node: str) -> None:
    """Name the ended jobs whose results stay on a node which is drained, while they can still be fetched."""
    if not jobs:
        return
    # A name alone means the newest job with that name, which may be somebody else's or on another node.
    names = [f"{job['name']} ({job['id']})" for job in jobs]
    listed = ", ".join(names[:NAMED_MAX]) + (" and more" if names[NAMED_MAX:] else "")
    note(f"note: the results of {listed} stay on {node}")
    note_hint("before you retire the host, copy each job's files by its id, with: gpulayer job cp ID:. ID")
    note_hint("for a job with several tasks: gpulayer job cp 'ID.*:.' ID")
    if names[NAMED_MAX:]:
        note_hint(f"for the other jobs, see `results` in the output of: gpulayer node drain {node} --json")


def note_staying_files(files: Sequence[StayingFilesJson], host: str) -> None:
    """Name the needed files on a host that is no longer in the cluster."""
    if not files:
        return
    note(f"warning: these files stay on {host}, where the cluster can no longer reach them:")
    for each in files:
        note(f"  {each['path']}: {each['name']}, {each['reason']}")
    note_hint("move them elsewhere before that data directory is deleted, or is used by another daemon")
