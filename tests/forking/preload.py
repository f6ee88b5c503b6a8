"""Do once what every daemon and command would repeat: the imports, OpenSSL's set-up and the analysis of types."""

import importlib
import pkgutil
import ssl
from contextlib import suppress

MODULES = (
    "gpulayer.runtime.observe.without_rich",
    "gpulayer.node.startup",
    "gpulayer.gateway.worker",
    "gpulayer.client.internal",
    "gpulayer.cli.app",
    "cyclopts",
    "httpcore",
    "httpx",
)
# huggingface_hub itself reads the environment when it is imported. Its dependencies differ between its releases.
OF_THE_HUB_CLIENT = ("filelock", "httpcore2", "httpx2", "tqdm.auto", "tqdm.contrib.concurrent", "yaml")


def preload():
    for name in MODULES:
        importlib.import_module(name)
    for name in OF_THE_HUB_CLIENT:
        with suppress(ImportError):
            importlib.import_module(name)

    from msgspec import Struct

    from gpulayer.api.http.application import CLIENT_OPERATIONS
    from gpulayer.cli import commands
    from gpulayer.cli.command_tree import COMMANDS, function_at
    from gpulayer.model.wire_names import wire_fields
    from gpulayer.node import startup
    from gpulayer.runtime.pki.x509 import new_authority
    from gpulayer.system.imports import finish_imports

    # OpenSSL seeds its generator again after a fork.
    ssl.create_default_context(cadata=new_authority("c-1").certificate_pem)
    for module in pkgutil.iter_modules(commands.__path__, "gpulayer.cli.commands."):
        importlib.import_module(module.name)
    for where, _ in COMMANDS.values():
        function_at(where)
    startup.slurm_package()
    finish_imports(*startup._AT_FIRST_USE)
    for operation in CLIENT_OPERATIONS:
        operation.match("/")
        assert operation.types
    for kind in _subclasses_of(Struct):
        if kind.__module__.startswith(("gpulayer.model.", "gpulayer.core.", "gpulayer.wire.")):
            with suppress(NameError):  # a type that is never encoded may have hints that only mypy can resolve
                wire_fields(kind)


def _subclasses_of(kind):
    for each in kind.__subclasses__():
        yield each
        yield from _subclasses_of(each)
