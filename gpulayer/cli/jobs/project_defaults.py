"""Give a job from `submit` the defaults that its project declares in [tool.gpulayer]."""

from msgspec.structs import replace

from gpulayer.cli.render import note
from gpulayer.client.requests import JobRequest
from gpulayer.files.jobs.project import declared_torchrun_variables
from gpulayer.model.errors import InvalidRequest


def with_project_defaults(request: JobRequest) -> JobRequest:
    """The project is where the job's code is: in its bundle, in its workdir, or else in the current directory."""
    spec = request.spec
    gets_torchruns_variables = spec.kind == "batch" and spec.requirements.gpus_milli > 0
    if not gets_torchruns_variables or spec.torchrun_variables is not None:
        return request
    directory = request.bundle.directory if request.bundle is not None else spec.workdir or "."
    try:
        declared = declared_torchrun_variables(directory)
    except FileNotFoundError:
        return request  # the current directory was deleted
    except InvalidRequest as error:
        # Only a warning, because the mistake may be in a setting that concerns only `run`.
        note(f"warning: the project's settings are ignored: {error.message}")
        return request
    return replace(request, spec=replace(spec, torchrun_variables=declared))
