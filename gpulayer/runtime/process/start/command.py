"""Describe the process of a run: its arguments, variables, directory, account and container.

Health checks and `job exec` use the same description, so that they see what the job sees.
"""

from gpulayer.core.agent.shared_memory import sharing_variables
from gpulayer.core.replica.messages import Order
from gpulayer.core.serving.notebook_network import runs_notebook_server, with_daemon_settings
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.model.jobs.secret import with_secrets_filled
from gpulayer.runtime.net.interfaces import gang_interface
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.job_socket import socket_directories, socket_variables
from gpulayer.runtime.process.run_tracker import Run
from gpulayer.runtime.process.sandbox.result_file import result_directory
from gpulayer.runtime.process.shim_link import Json
from gpulayer.runtime.process.start.account import AccountChoice
from gpulayer.runtime.process.start.cache import cache_of, with_cache_variables
from gpulayer.runtime.process.start.code import with_snapshot_variables
from gpulayer.runtime.process.start.container import RunContainer
from gpulayer.runtime.process.start.devices import gpu_readings, name_gpus
from gpulayer.runtime.process.start.environment import run_environment
from gpulayer.runtime.process.start.image import RunImage
from gpulayer.runtime.process.start.origin import RunOrigin
from gpulayer.runtime.process.start.prepared import argv_of, forks_engine, tools_directory
from gpulayer.runtime.process.start.setup import setup_directories, setup_line, with_setup
from gpulayer.runtime.process.start.uses import variables_of_uses


class RunCommand:
    def __init__(self, context: AttemptContext, account: AccountChoice, origin: RunOrigin, image: RunImage) -> None:
        self._context = context
        self._account = account
        self._origin = origin
        self._image = image

    def start_request(self, run: Run, order: Order, shim_pid: int, *, is_setup: bool) -> Json:
        argv = ["/bin/sh", "-c", setup_line(self._context, order)] if is_setup else argv_of(self._context, order)
        if (container := self.container(run, order, shim_pid)) is not None:
            assert self._image.local is not None
            return container.start_request(argv, self._image.local)
        command = {"argv": argv, "env": self.environment(run, order), "cwd": self.workdir(order)}
        return command | self.switch() | self._origin.start_fields(order, is_setup=is_setup)

    def switch(self) -> Json:
        """Return the fields that make the shim or a keeper switch to the attempt's account."""
        context = self._context
        if (account := context.runs_as.account) is None:
            return {}
        order = context.cluster.order(context.id)
        paths = [*context.content.get("weights", ()), *setup_directories(context, order), *cache_of(context, order)]
        paths += socket_directories(context)
        if order is not None and forks_engine(context, order):
            paths.append(str(tools_directory(context)))  # an old shim does not show it by itself
        paths.append(result_directory(context.directory))
        return {"account": account._asdict(), "sandbox": str(context.directory), "shared": paths}

    def container(self, run: Run, order: Order, shim_pid: int) -> RunContainer | None:
        if (image := order.spec.image) is None:
            return None
        known = self._image.local or order.spec.image_pin
        env = self.environment(run, order)
        return RunContainer(
            self._context,
            order,
            image=known.id if known else image,
            run_id=run.run_id,
            shim_pid=shim_pid,
            env=env,
            volume_problems=self._account.volume_problems,
        )

    def workdir(self, order: Order) -> str:
        """Return the working directory on the host. A container's --workdir is not one."""
        own = order.spec.workdir if order.spec.image is None else None
        return own or str(self._context.host.sandboxes.work(self._context.id))

    def secrets(self, order: Order) -> dict[str, str]:
        return self._context.sources.secret_keys.open(order.spec.secrets, order.secrets).variables

    def host(self, run: Run, order: Order) -> str:
        """Return the address on which a run listens, or else the one on which it should."""
        listener = self._context.host.checks.listener_of(self._context.id, run.number)
        is_undecided = order.assignment.may_use_loopback and listener is None
        if is_undecided and self._context.host.port_filter.fails_to_close(self._context.id):
            return LOOPBACK
        return order.assignment.host(self._context.node.advertise, listener)

    def environment(self, run: Run, order: Order) -> dict[str, str]:
        engine = self._context.sources.images.engine
        secrets = self.secrets(order)
        env = run_environment(
            order,
            base=self._context.node.base_env,
            has_own_user=order.spec.image is not None and not (engine and engine.uid and engine.kind == "docker"),
            account=self._context.runs_as.account,
            node_env=self._context.node.env,
            node_name=self._context.node.name,
            host=self._context.node.advertise,
            port=run.port,
            listen_host=self.host(run, order),
            run_id=run.run_id,
            sandbox=str(self._context.directory),
            work_path=self._context.content.get("work_path"),
            of_shell=self._origin.variables(order),
            secrets=secrets,
            volumes=self._context.node.volumes,
            weights=self._context.weight_directories(order),
            gpus=run.gpus or name_gpus(self._context, order),
            interface=None if order.assignment.gang is None else gang_interface(self._context.node.advertise),
        )
        if runs_notebook_server(order.spec) and self._context.runs_as.account is None:
            env = with_daemon_settings(env, self._context.node.base_env, self._context.node.advertise)
        env = with_snapshot_variables(order.spec.code, env)
        env |= sharing_variables(gpu_readings(self._context))
        env |= socket_variables(self._context)
        if limit_mib := order.spec.requirements.memory_limit_mib or self._context.content.get("policy_limit_mib"):
            env["GPULAYER_MEMORY_LIMIT_MIB"] = str(limit_mib)
        env |= variables_of_uses(self._context, order, env)
        # After the addresses, which must not be filled into a password that happens to contain a $.
        env |= {name: with_secrets_filled(env[name], secrets) for name in order.spec.env_with_secrets if name in env}
        return with_cache_variables(self._context, order, with_setup(self._context, order, env))
