"""Record the linked files of a job's new snapshot, so that its node can name those that change. Blocks."""

from gpulayer.client.run.run_code import Prepared
from gpulayer.files.jobs.code_record import named_files
from gpulayer.model.errors import escaped
lazy from gpulayer.files.records.linked_data import record_at_submit


def with_linked_record(prepared: Prepared, repeated: str | None = None) -> Prepared:
    """`repeated` is the snapshot of the run that this one repeats. A job must run even if the record fails."""
    code = prepared.record.code
    if code.snapshot is None:
        return prepared
    named = named_files(prepared.spec.argv, prepared.spec.workdir or "", code.snapshot.directory)
    try:
        notes = record_at_submit(code.project, code.snapshot.directory, named, repeated)
    except OSError as error:
        notes = [escaped(f"note: changes to its linked data will be unknown: {error.strerror}")]
    return prepared._replace(notes=[*prepared.notes, *notes])
