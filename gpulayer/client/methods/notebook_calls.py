"""The requests about the caller's notebook."""

from collections.abc import Iterable

from gpulayer.client.methods.calls import Call, get, post
lazy from gpulayer.wire.api.responses.notebooks import NotebookJson, NotebookLinkJson


def notebook(self: object) -> Call[NotebookJson]:
    """Return the name, job id and GPUs of your notebook. The id is None if you have none."""
    return get("/v1/notebook")


def start_notebook(
    self: object, *, gpus: float | None = None, gpu_model: str | Iterable[str] | None = None
) -> Call[NotebookJson]:
    """Create your private JupyterLab, or resume it, without waiting. What you omit stays as it is.

    Other GPUs restart it, which keeps its files and ends its kernels. An empty `gpu_model` allows any model.
    """
    if isinstance(gpu_model, str):
        gpu_model = [gpu_model] if gpu_model else []
    return post("/v1/notebook", {"gpus": gpus, "gpu_model": None if gpu_model is None else list(gpu_model)})


def notebook_link(self: object) -> Call[NotebookLinkJson]:
    """Create a `link` that signs a browser in to your notebook. Raises NotFound if you have none."""
    return post("/v1/notebook/link")
