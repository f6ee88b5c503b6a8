"""Decide which of the daemon's proxy and CA settings a notebook gets, so that `%pip install` works. Pure.

A proxy's URL may hold a password. Only a notebook under the daemon's own account gets these variables, because it could
read the daemon's environment anyway. For other accounts, `doctor` names the variables, and never their values.
"""

from collections.abc import Mapping

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.model.serving.notebooks import SECRET

_PROXIES = frozenset({"HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"})
_AUTHORITIES = frozenset({"SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "GIT_SSL_CAINFO"})
_OF_PIP = frozenset({"PIP_CERT", "PIP_PROXY", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_TRUSTED_HOST"})
_SETTINGS = _PROXIES | _AUTHORITIES | _OF_PIP | {"NO_PROXY"}


def runs_notebook_server(spec: JobSpec) -> bool:
    has_seed = any(reference.partition("=")[0] == SECRET for reference in spec.secrets)
    return has_seed and spec.image is None


def lacking_settings(of_daemon: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return the daemon's settings that `env` has in neither spelling. An added https_proxy would beat HTTPS_PROXY."""
    present = {name.upper() for name in env}
    wanted = _SETTINGS - present
    return {name: value for name, value in of_daemon.items() if value and name.upper() in wanted}


def with_daemon_settings(env: Mapping[str, str], of_daemon: Mapping[str, str], own_address: str) -> dict[str, str]:
    """Return a notebook's environment with the settings that it lacks."""
    added = lacking_settings(of_daemon, env)
    found = {**env, **added}
    if _PROXIES.isdisjoint(name.upper() for name in added):
        return found
    # The daemon never uses its proxy for its own host, but most programs would: for example, for a cell's own server.
    exempt = found.get("no_proxy") or found.get("NO_PROXY", "")
    if exempt != "*":
        hosts = [*exempt.split(","), "localhost", LOOPBACK, own_address]
        exempt = ",".join(dict.fromkeys(filter(None, hosts)))
    return found | {"no_proxy": exempt, "NO_PROXY": exempt}
