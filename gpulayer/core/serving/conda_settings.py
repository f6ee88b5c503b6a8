"""Find the mirror of conda-forge, the proxy and the CA in a user's settings for conda or mamba. Pure.

Their other channels are never used. A URL may hold a password or a token, so pass any text that could quote one
through `without_credentials`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from string import Template
from typing import NamedTuple

from gpulayer.core.serving.llama_conda import CHANNEL

# The variables that are read here, apart from HOME and XDG_CONFIG_HOME.
VARIABLES = (
    *(
        "CONDARC",
        "CONDA_EXE",
        "CONDA_PREFIX",
        "CONDA_ROOT",
        "CONDA_CHANNELS",
        "CONDA_CHANNEL_ALIAS",
        "CONDA_SSL_VERIFY",
    ),
    *("MAMBARC", "MAMBA_ROOT_PREFIX", "MAMBA_CHANNEL_ALIAS"),
)
_URL = re.compile(r"(https?|file)://(?:(?:(?!://)[^\s'\"])*@)?([^\s/'\"?)]*)[^\s'\")]*")


class CondaSettings(NamedTuple):
    channel: str
    """The URL of a mirror, or else the channel's name."""
    network: dict[str, str]
    """The proxies and the file of CAs, as environment variables."""


def settings_files(env: Mapping[str, str]) -> list[str]:
    """Return the patterns of the files to read, from the lowest precedence to the highest."""
    home = env.get("HOME", "/nonexistent")
    root = env.get("CONDA_ROOT") or env.get("CONDA_EXE", "").rpartition("/bin/")[0]
    config_home = env.get("XDG_CONFIG_HOME") or f"{home}/.config"

    def within(*directories: str | None) -> list[str]:
        names = (".condarc", "condarc", "condarc.d/*.yml", "condarc.d/*.yaml", ".mambarc")
        return [f"{directory}/{name}" for directory in directories if directory for name in names]

    return [
        *within("/etc/conda", "/var/lib/conda", root, env.get("MAMBA_ROOT_PREFIX")),
        *within(f"{config_home}/conda", f"{home}/.conda"),
        f"{home}/.condarc",
        f"{home}/.mambarc",
        *within(env.get("CONDA_PREFIX")),
        *filter(None, (env.get("CONDARC"), env.get("MAMBARC"))),
    ]


def settings_in(documents: Sequence[object], env: Mapping[str, str]) -> CondaSettings:
    """`documents` are the parsed `settings_files`, in their order. Variables take precedence over all of them."""
    of_variables = {
        "channels": env.get("CONDA_CHANNELS", "").split(","),
        "channel_alias": env.get("CONDA_CHANNEL_ALIAS") or env.get("MAMBA_CHANNEL_ALIAS"),
        "ssl_verify": env.get("CONDA_SSL_VERIFY"),
    }
    channel = CHANNEL
    network: dict[str, str] = {}
    for document in map(_table, (*documents, of_variables)):
        channel = next(_mirrors_in(document, env), channel)
        proxies = _table(document.get("proxy_servers"))
        for scheme in ("http", "https"):
            if proxy := _text(proxies.get(scheme), env):
                network[f"{scheme.upper()}_PROXY"] = proxy
        # Its other values are booleans. Certificates are always verified here.
        if (authorities := _text(document.get("ssl_verify"), env)).startswith("/"):
            network["SSL_CERT_FILE"] = authorities
    return CondaSettings(channel, network)


def _mirrors_in(document: Mapping[object, object], env: Mapping[str, str]) -> Iterator[str]:
    """Yield the channel's URLs, from the most specific setting to the most general."""

    def urls(value: object) -> list[str]:
        texts = (_text(each, env) for each in (value if isinstance(value, list) else [value]))
        return [each.rstrip("/") for each in texts if "://" in each]

    yield from (url for url in urls(document.get("channels")) if url.endswith(f"/{CHANNEL}"))
    for key in ("mirrored_channels", "custom_multichannels"):
        yield from urls(_table(document.get(key)).get(CHANNEL))
    for base in (*urls(_table(document.get("custom_channels")).get(CHANNEL)), *urls(document.get("channel_alias"))):
        yield f"{base}/{CHANNEL}"


def _table(value: object) -> Mapping[object, object]:
    return value if isinstance(value, dict) else {}


def _text(value: object, env: Mapping[str, str]) -> str:
    """As in conda, `${TOKEN}` stands for a variable."""
    return Template(value.strip()).safe_substitute(env) if isinstance(value, str) else ""


def without_credentials(text: str) -> str:
    """Cut each URL down to its server. Some mirrors take their token as a part of the path."""
    return _URL.sub(r"\1://\2", text)
