"""Give the runs of a job from `gpulayer run` what they inherit from its shell."""

import os

from msgspec.structs import asdict

from gpulayer.core.replica.messages import Order
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SECRET_UNAVAILABLE
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_link import Json
from gpulayer.runtime.storage.origin_store import ShellState


class RunOrigin:
    """One for each attempt. For any other job, it adds nothing."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._state: ShellState | None = None

    def obstacle(self, order: Order) -> Reason | None:
        if order.spec.origin is None or self.shell(order) is not None:
            return None
        text = f"{self._context.node.name} no longer has the shell's variables for the job's account"
        return SECRET_UNAVAILABLE.reason(text, hint="run `RERUN` in a shell that has them")

    def variables(self, order: Order) -> dict[str, str]:
        if (state := self.shell(order)) is None:
            return {}
        checkpoint = checkpoint_in_place(order)
        return state.variables if checkpoint is None else state.variables | {"GPULAYER_CHECKPOINT": checkpoint}

    def start_fields(self, order: Order, *, is_setup: bool) -> Json:
        """Return the additional fields of the shim's start request."""
        origin = order.spec.origin
        state = self.shell(order)
        if origin is None or state is None:
            return {}
        fields: Json = {"umask": state.umask, "open_files": state.open_files}
        if order.spec.kind == "batch" and not is_setup:
            fields["awaits_background"] = True
        if (checkpoint := checkpoint_in_place(order)) is not None:
            fields["new_directory"] = checkpoint
        if origin.streams is not None and not is_setup:
            fields["streams"] = asdict(origin.streams)
        return fields

    def shell(self, order: Order) -> ShellState | None:
        origin = order.spec.origin
        runs_as = self._context.runs_as
        if self._state is None and origin is not None and runs_as.is_decided(order.spec.requirements.user):
            uid = os.geteuid() if runs_as.account is None else runs_as.account.uid
            self._state = self._context.sources.origins.read(uid, origin.id)
        return self._state


def checkpoint_in_place(order: Order) -> str | None:
    spec = order.spec
    if spec.origin is None or spec.origin.checkpoint is None or spec.workdir is None:
        return None
    path = os.path.normpath(os.path.join(spec.workdir, spec.origin.checkpoint))
    # Tasks share the working directory, and must not resume from each other's saves. The ranks of a gang must.
    are_independent = spec.completions is not None or (spec.replicas > 1 and spec.nodes is None)
    return f"{path}/{order.assignment.replica.index}" if are_independent else path
