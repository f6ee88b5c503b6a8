"""gpulayer runs services and batch jobs on a cluster of GPU hosts.

    import gpulayer as gl

    client = gl.connect()
    job = client.submit(gl.service(["python", "serve.py"], replicas=2))
    print(job.endpoints(wait=120))

`gpulayer.aio` is the async client, and `gpulayer.types` has the types of the results. The public names are imported on
first use, to keep start-up fast.
"""

import sys

__version__ = "0.11.0"

# An environment can outlive an update of the clone that it links to. This file therefore keeps an older syntax.
if sys.version_info < (3, 15):  # noqa: UP036
    raise ImportError(f"gpulayer needs Python 3.15 or newer, but {sys.executable} is {sys.version.split()[0]}")

# Type checkers recognize this name, so typing need not be imported.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from gpulayer import aio
    from gpulayer import types as types
    from gpulayer.client.balancing.balancer import Balancer
    from gpulayer.client.check import Check
    from gpulayer.client.methods.exec_result import ExecResult
    from gpulayer.client.methods.logs import LogLine
    from gpulayer.client.methods.model_calls import ModelRequest, model
    from gpulayer.client.methods.waits import JobWaits
    from gpulayer.client.requests import JobRequest, batch, service
    from gpulayer.client.sync import Client, Job, connect
    from gpulayer.model.errors import (
        GpulayerError,
        InvalidRequest,
        JobEnded,
        NotFound,
        PermissionDenied,
        Refused,
        StorageFailed,
        Unreachable,
        WaitTimeout,
    )
    from gpulayer.optional.executor.executor import Executor
    from gpulayer.wire.options.arguments import Retry

_PUBLIC = {
    "Balancer": "gpulayer.client.balancing.balancer",
    "Check": "gpulayer.client.check",
    "Client": "gpulayer.client.sync",
    "ExecResult": "gpulayer.client.methods.exec_result",
    "Executor": "gpulayer.optional.executor.executor",
    "GpulayerError": "gpulayer.model.errors",
    "InvalidRequest": "gpulayer.model.errors",
    "Job": "gpulayer.client.sync",
    "JobEnded": "gpulayer.model.errors",
    "JobRequest": "gpulayer.client.requests",
    "JobWaits": "gpulayer.client.methods.waits",
    "LogLine": "gpulayer.client.methods.logs",
    "ModelRequest": "gpulayer.client.methods.model_calls",
    "NotFound": "gpulayer.model.errors",
    "PermissionDenied": "gpulayer.model.errors",
    "Refused": "gpulayer.model.errors",
    "Retry": "gpulayer.wire.options.arguments",
    "StorageFailed": "gpulayer.model.errors",
    "Unreachable": "gpulayer.model.errors",
    "WaitTimeout": "gpulayer.model.errors",
    "aio": "gpulayer.aio",
    "batch": "gpulayer.client.requests",
    "connect": "gpulayer.client.sync",
    "model": "gpulayer.model",
    "service": "gpulayer.client.requests",
    "types": "gpulayer.types",  # not in __all__, where `import *` would shadow the standard module
}

__all__ = [
    "Balancer",
    "Check",
    "Client",
    "ExecResult",
    "Executor",
    "GpulayerError",
    "InvalidRequest",
    "Job",
    "JobEnded",
    "JobRequest",
    "JobWaits",
    "LogLine",
    "ModelRequest",
    "NotFound",
    "PermissionDenied",
    "Refused",
    "Retry",
    "StorageFailed",
    "Unreachable",
    "WaitTimeout",
    "__version__",
    "aio",
    "batch",
    "connect",
    "model",
    "service",
]


if not TYPE_CHECKING:

    class _ModelPackage(type(sys)):
        """`gl.model(…)` has the name of a subpackage, so calling that package calls the function."""

        def __call__(self, *arguments, **options):
            from gpulayer.client.methods.model_calls import model

            return model(*arguments, **options)

    class _Package(type(sys)):
        """Adapts the subpackage when it is imported. Shims run without it."""

        def __setattr__(self, name, value):
            if name == "model":
                value.__class__ = _ModelPackage
                value.__doc__ = "Describe a model to serve; see docs/reference/serve.md."
            super().__setattr__(name, value)

    sys.modules[__name__].__class__ = _Package


def __getattr__(name: str) -> object:
    module = _PUBLIC.get(name)
    if module is None:
        raise AttributeError(f"module 'gpulayer' has no attribute {name!r}")
    from importlib import import_module

    found = import_module(module)
    return found if module == f"gpulayer.{name}" else getattr(found, name)


def __dir__() -> list[str]:
    return sorted(__all__)
