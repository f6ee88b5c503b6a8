"""gpulayer up. node/config_loader.py validates the options, and node/startup.py runs the daemon."""

import sys
from typing import Annotated, Literal

from cyclopts import Parameter

from gpulayer.cli.help.declaration import Help
from gpulayer.model.errors import InvalidRequest
from gpulayer.system.host import needs_linux
from gpulayer.wire.options.arguments import key_value
lazy from gpulayer.cli.run.own_daemon import restart_own_daemon
lazy from gpulayer.node.config import UpOptions
lazy from gpulayer.node.startup import run


@Help(
    examples={
        "Start a cluster of one host.": "gpulayer up",
        "Let other hosts reach it.": "gpulayer up --bind 0.0.0.0",
        "Join that cluster from a second host.": "gpulayer up --bind 0.0.0.0 --join 10.0.0.5 --token-file join.token",
    },
    common_options="--bind --join --token-file --name --label --data-dir",
    sections={
        "Listen": "--bind --advertise --api-port --peer-port --gateway-port",
        "Join a cluster": "--join --token --token-file --join-secret-file --bootstrap --abandon-state",
        "Describe this node": "--name --label --voter",
        "Run the daemon": "--data-dir --config --run-as --log-format --log-level --stop-replicas --restart",
    },
)
def up(
    *,
    data_dir: str | None = None,
    config: str | None = None,
    bind: str | None = None,
    advertise: str | None = None,
    api_port: int | None = None,
    peer_port: int | None = None,
    gateway_port: int | None = None,
    join: Annotated[tuple[str, ...], Parameter(name="--join")] = (),
    token: str | None = None,
    token_file: str | None = None,
    join_secret_file: str | None = None,
    bootstrap: Annotated[tuple[str, ...], Parameter(name="--bootstrap")] = (),
    name: str | None = None,
    label: Annotated[tuple[str, ...], Parameter(name="--label", metavar="K=V")] = (),
    voter: Literal["yes", "no", "auto"] | None = None,
    run_as: str | None = None,
    log_format: Literal["auto", "json", "text"] | None = None,
    log_level: Literal["info", "debug"] | None = None,
    abandon_state: bool = False,
    stop_replicas: bool = False,
    restart: bool = False,
) -> int:
    """Run this host's daemon in the foreground, until SIGTERM or Ctrl-C. Replicas keep running without it.

    With an empty data directory, it creates a new cluster, or joins one with --join. Options override $GPULAYER_*
    variables, which override the configuration file.

    Parameters
    ----------
    data_dir
        The data directory. Default: /var/lib/gpulayer for root, else ~/.local/state/gpulayer.
    config
        The configuration file ($GPULAYER_CONFIG). Default: gpulayer.toml in ~/.config/gpulayer, except for root, or
        else in /etc/gpulayer.
    bind
        The address to listen on; 0.0.0.0 or :: for all. Beyond loopback, only TLS is accepted. Default: 127.0.0.1.
    advertise
        The address at which other hosts reach this one. Default: that of --bind, or of the route to the other nodes.
    api_port
        The HTTP API's port; 0 for any free one. Default: 7450.
    peer_port
        The TCP and UDP port for other nodes; 0 for its previous one, or else any free one. Default: 7451.
    gateway_port
        The port on which exposed services are served; 0 for any free one. Default: 7452.
    join
        A node of the cluster to join. Repeatable.
    token
        The join token. Prefer $GPULAYER_JOIN_TOKEN or --token-file, because ps shows arguments to all users.
    token_file
        A file that holds the join token.
    join_secret_file
        A file with a secret that all nodes share. It admits hosts without a token.
    bootstrap
        The name of an initial node. The first one creates the cluster if all others confirm that they have none.
        Repeatable. Needs --join and --join-secret-file.
    name
        This node's name. Default: the host name.
    label
        K=V that `submit --label` can require. Repeatable.
    voter
        Whether this node is a Raft voter: yes is preferred over other nodes, and no never votes. Default: auto.
    run_as
        The Unix account for the jobs of the roles admin and submit. Default: the daemon's own.
    log_format
        The format of the log on stderr: text for people, json for one object per line. auto is text, but leaves out
        routine records on a terminal. Default: auto.
    log_level
        debug also logs each API request, run and connection to another node. Default: info.
    abandon_state
        Move the data directory's content aside and start as a new node, without its jobs and its cluster.
    stop_replicas
        Stop this node's replicas when the daemon exits, as a host shutdown does. For a daemon in a container.
    restart
        Restart the daemon that `gpulayer run` has started, in the background, as after an upgrade. Jobs keep running.
    """
    if sys.platform != "linux":
        raise needs_linux("gpulayer up")
    options = UpOptions(
        data_dir=data_dir,
        bind=bind,
        advertise=advertise,
        api_port=api_port,
        peer_port=peer_port,
        gateway_port=gateway_port,
        join=join,
        join_token=token,
        join_token_file=token_file,
        join_secret_file=join_secret_file,
        bootstrap=bootstrap,
        name=name,
        config=config,
        labels=tuple(key_value("label", text) for text in label),
        voter=voter,
        run_as=run_as,
        log_format=log_format,
        log_level=log_level,
        abandon_state=abandon_state,
        stop_replicas=stop_replicas,
    )
    if restart:
        if options != UpOptions(data_dir=data_dir):
            hint = "put the settings in the configuration file"
            raise InvalidRequest("--restart takes no option but --data-dir", hint=hint, field="restart")
        restart_own_daemon(data_dir)
        return 0
    return run(options)
