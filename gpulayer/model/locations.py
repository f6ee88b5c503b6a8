"""The paths and ports that both the daemon and its clients need. The caller supplies the environment and user id."""

from collections.abc import Mapping

LOCAL_RESULTS_NAME = "local-results"
SOCKET_NAME = "gpulayer.sock"
SYSTEM_DATA_DIR = "/var/lib/gpulayer"
SYSTEM_SOCKET = f"{SYSTEM_DATA_DIR}/{SOCKET_NAME}"
USER_SOCKET = f"/run/{SOCKET_NAME}"
# Exists from the moment a node has left its cluster until its cluster data has been removed.
LEFT_NAME = "cluster-left.json"
# In the data directory: the log of a daemon that `gpulayer run` has started.
OWN_LOG_NAME = "daemon.log"
# Exists while that daemon is meant to be running (files/own_daemon_record.py).
OWN_RECORD_NAME = "own-daemon"
OWN_VARIABLES_NAME = "own-daemon-variables"
# Exists if the last daemon was started with options (node/last_start.py).
HAD_OPTIONS_NAME = "started-with-options"
API_PORT = 7450
PEER_PORT = 7451
GATEWAY_PORT = 7452
PAGE_PORT = 7453
UNIT_PATH = "/etc/systemd/system/gpulayer.service"
CONFIG_PATH = "/etc/gpulayer/gpulayer.toml"


def default_data_dir(environ: Mapping[str, str], uid: int) -> str:
    """Return `$GPULAYER_DATA_DIR`, or else /var/lib/gpulayer for root and the XDG state directory for other users."""
    named = environ.get("GPULAYER_DATA_DIR")
    if named:
        return named
    if uid == 0:
        return SYSTEM_DATA_DIR
    state_home = environ.get("XDG_STATE_HOME") or environ.get("HOME", "/nonexistent") + "/.local/state"
    return f"{state_home}/gpulayer"


def config_home(environ: Mapping[str, str]) -> str:
    """Return the user's XDG configuration directory."""
    return environ.get("XDG_CONFIG_HOME") or environ.get("HOME", "/nonexistent") + "/.config"


def user_config_path(environ: Mapping[str, str]) -> str:
    return f"{config_home(environ)}/gpulayer/gpulayer.toml"
