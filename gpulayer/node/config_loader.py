"""Validate the settings that config_sources.py collects, and build a node's configuration from them."""

import ipaddress
import os
import re
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gpulayer.files.text import read_text
from gpulayer.files.toml import scalar_text
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NodeId, checked_name, name_from_host
from gpulayer.model.jobs.declarations import GPU_IDS
from gpulayer.model.jobs.variables import checked_node_env, sorted_pairs
from gpulayer.model.locations import API_PORT, PEER_PORT, USER_SOCKET, default_data_dir
from gpulayer.model.nodes.address import Address, shares_family, split_host_port
from gpulayer.model.units import MILLI, parse_count, parse_cpus, parse_size
from gpulayer.node.backup_config import backup_config
from gpulayer.node.config import Config, Seed, UpOptions
from gpulayer.node.config_sources import (
    read_sources,
)
from gpulayer.node.gateway.config import gateway_config
from gpulayer.node.inherited_env import inherited_env
from gpulayer.runtime.accelerators.declared import declared_accelerators, declared_drivers
from gpulayer.runtime.accelerators.exclude import checked_exclusions
from gpulayer.runtime.containers.settings import engine_settings
from gpulayer.runtime.host.detect import ARCH
from gpulayer.runtime.host.engines import installed_engines
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.wire.peer.join_token import JoinTokenText, parse_join_token

LOG_FORMATS = ("auto", "json", "text")
LOG_LEVELS = ("info", "debug")
# Each seed is tried at every address that its name resolves to.
SEEDS_MAX = 16
VOTER_WISHES = ("yes", "no", "auto")


def load_config(options: UpOptions, environ: Mapping[str, str], *, uid: int) -> Config:
    """Merge and validate the settings. Raise InvalidRequest with the key, the value and its source."""
    path, table, merged, warnings = read_sources(options, environ, uid=uid)
    data_dir = merged.get("data_dir") or default_data_dir(environ, uid)
    seeds = _seeds(options, environ, table)
    secret_file = str(merged.get("join_secret_file") or "")
    bind = _checked_address("bind", str(merged.get("bind", "127.0.0.1")))
    advertise = _advertise(bind, merged.get("advertise"))

    log_format = str(merged.get("log_format", "auto"))
    _check_choice("log_format", log_format, LOG_FORMATS, "use one of " + ", ".join(LOG_FORMATS))
    log_level = str(merged.get("log_level", "info")).lower()
    _check_choice("log_level", log_level, LOG_LEVELS, "use info or debug")
    voter = str(merged.get("voter", "auto"))
    _check_choice("voter", voter, VOTER_WISHES, "use one of " + ", ".join(VOTER_WISHES))
    labels = _checked_labels({**table.get("labels", {}), **dict(options.labels)})
    engines = installed_engines(str(table.get("env", {}).get("PATH") or environ.get("PATH", "")))

    resources = table.get("resources", {})
    logs = table.get("logs", {})
    supervision = table.get("supervision", {})
    storage = table.get("storage", {})
    cgroups = supervision.get("cgroups", "auto")
    _check_choice("supervision.cgroups", cgroups, ("auto", "off"), "use auto or off")

    accelerators = tuple(table.get("accelerators", ()))
    devices = table.get("devices", {})
    foreign_processes = devices.get("foreign_processes", "skip")
    _check_choice(f"{path}: devices.foreign_processes", foreign_processes, ("skip", "allow"), "use skip or allow")
    gpu_ids = devices.get("gpu_ids", "auto")
    _check_choice(f"{path}: devices.gpu_ids", gpu_ids, GPU_IDS, "use auto, uuid or index")
    missing = devices.get("missing", "lost")
    _check_choice(f"{path}: devices.missing", missing, ("lost", "forget"), "use lost or forget")
    try:
        # Validate only, so that errors name the file. The node id is not known yet.
        declared_accelerators(accelerators, node_id=NodeId("n-0"))
        declared_drivers(accelerators)
        devices_excluded = checked_exclusions(devices.get("exclude", []))
    except InvalidRequest as error:
        raise InvalidRequest(f"{path}: {error.message}", hint=error.hint) from error

    return Config(
        data_dir=_checked_data_dir(data_dir),
        bind=bind,
        advertise=advertise,
        api_port=parse_count(merged.get("api_port", API_PORT), "api_port", least=0, most=65535),
        peer_port=parse_count(merged.get("peer_port", PEER_PORT), "peer_port", least=0, most=65535),
        gateway=gateway_config(table.get("gateway", {}), merged.get("gateway_port")),
        backup=backup_config(table.get("backup", {})),
        seeds=seeds,
        join_token=_join_token(options, environ, merged.get("join_token_file")),
        join_token_file=str(merged.get("join_token_file") or ""),
        join_secret_file=secret_file,
        user_group=str(table.get("user_group") or ""),
        user_socket=str(table.get("user_socket") or USER_SOCKET),
        secrets_key_file=str(merged.get("secrets_key_file") or ""),
        bootstrap=_checked_bootstrap(options.bootstrap or table.get("bootstrap", ()), seeds, secret_file),
        name=_node_name(str(merged.get("name") or "")),
        name_is_derived=not merged.get("name"),
        labels=labels,
        detected_labels=(("arch", ARCH), *engines.items()),
        volumes=_checked_volumes(table.get("volumes", {}), path),
        env=_checked_env({**inherited_env(supervision.get("inherit_env", ()), environ), **table.get("env", {})}, path),
        voter=voter,
        accelerators=accelerators,
        devices_excluded=devices_excluded,
        foreign_processes=foreign_processes,
        forgets_missing_devices=missing == "forget",
        gpu_ids=gpu_ids,
        isolates_gpus=table.get("gpu_isolation", False),
        prepares_wakes=table.get("prepare_wakes", True),
        tests_gpus=devices.get("self_test"),
        cpus_milli=_checked_cpus(resources["cpus"]) if "cpus" in resources else None,
        memory_mib=_optional_size(resources.get("memory"), "resources.memory"),
        disk_mib=_optional_size(resources.get("disk"), "resources.disk"),
        log_max_bytes=_checked_bytes(logs.get("max_bytes", 10 * 2**20)),
        log_keep=parse_count(logs.get("keep", 3), "logs.keep", least=2, most=1000),
        cgroups=cgroups,
        service_ports=_checked_ports(supervision.get("service_ports", "20000-29999")),
        accounts=_checked_accounts(supervision, options.run_as),
        containers=engine_settings(table.get("containers", {}), environ),
        snapshot_every=parse_count(storage.get("snapshot_every", 1000), "storage.snapshot_every", least=1),
        disk_free_min_mib=parse_size(storage.get("free_min", "64MiB"), "storage.free_min"),
        weights_max_mib=_optional_size(storage.get("weights_max"), "storage.weights_max"),
        log_format=log_format,
        log_level=log_level,
        abandon_state=options.abandon_state,
        stop_replicas=options.stop_replicas,
        warnings=tuple(warnings),
    )


def _check_choice(what: str, value: str, choices: Sequence[str], hint: str) -> None:
    if value not in choices:
        raise InvalidRequest(f"{what}: unknown value {value!r}", hint=hint)


def _optional_size(text: str | None, what: str) -> int | None:
    return None if text is None else parse_size(text, what)


def _checked_data_dir(text: str) -> Path:
    path = os.path.abspath(os.path.expanduser(text)) if text.isprintable() else text
    # The path appears in messages, which are stored in the log and sent as JSON.
    if not path.isprintable():
        raise InvalidRequest(
            f"data_dir: {text!r} is not printable text", hint="choose another directory with --data-dir"
        )
    return Path(path)


def _checked_labels(labels: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    for key, value in labels.items():
        if not re.fullmatch(r"[A-Za-z0-9._/-]{1,63}", key):
            raise InvalidRequest(
                f"label: {key!r} is not a valid label name",
                hint="use 1 to 63 characters from A-Z, a-z, 0-9, . _ / and -",
            )
        if not str(value).isprintable():
            raise InvalidRequest(f"label {key}: {value!r:.80} is not printable text", hint="use a value such as zone=a")
    return sorted_pairs(
        {key: str(value).lower() if isinstance(value, bool) else str(value) for key, value in labels.items()}
    )


def _checked_volumes(volumes: Mapping[str, Any], path: str) -> tuple[tuple[str, str], ...]:
    """Validate the volumes. They need not exist yet: worker/node_record.py polls for file systems mounted later."""
    for name, directory in volumes.items():
        checked_name(name, f"{path}: volumes")
        if not isinstance(directory, str) or not directory.startswith("/") or not directory.isprintable():
            raise InvalidRequest(
                f"{path}: volumes.{name} = {directory!r:.80} is not an absolute path",
                hint=f'use an absolute path, such as {name} = "/srv/{name}"',
            )
    return sorted_pairs(volumes)


def _checked_env(env: Mapping[str, Any], path: str) -> tuple[tuple[str, str], ...]:
    try:
        return checked_node_env(
            {name: scalar_text(value, f"env.{name.partition('=')[0]}") for name, value in env.items()}
        )
    except InvalidRequest as error:
        raise InvalidRequest(f"{path}: {error.message}", hint=error.hint) from None


def _seeds(options: UpOptions, environ: Mapping[str, str], table: Mapping[str, Any]) -> tuple[Seed, ...]:
    """Return the seeds from the flags, else from $GPULAYER_JOIN (comma-separated), else from the file."""
    texts = list(options.join) or [text for text in environ.get("GPULAYER_JOIN", "").split(",") if text.strip()]
    texts = texts or table.get("join", [])
    if len(texts) > SEEDS_MAX:
        raise InvalidRequest(
            f"join: {len(texts)} addresses given; the limit is {SEEDS_MAX}",
            hint="list only a few nodes; the rest are discovered",
        )
    for text in texts:
        if not isinstance(text, str):
            raise InvalidRequest(f"join: {text!r} is not HOST:PORT", hint='use a list such as join = ["10.0.0.5:7451"]')
    return tuple(dict.fromkeys(_seed(text.strip()) for text in texts))


def _seed(text: str) -> Seed:
    host, port = split_host_port(text, PEER_PORT, "join")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        # A trailing dot is valid in a name. A name of only digits and dots is a mistyped address.
        if re.fullmatch(r"[0-9.]+", host) or not re.fullmatch(r"[A-Za-z0-9._-]+", host):
            raise InvalidRequest(
                f"join: {host!r} is not an IP address or a host name", hint="use HOST:PORT, such as n1:7451"
            ) from None
        return Seed(host, port)
    if address.is_unspecified or address.is_multicast:
        raise InvalidRequest(
            f"join: {host} is not the address of a node", hint="use a node's address, such as 10.0.0.5:7451"
        )
    return Seed(str(address), port)


def _checked_bootstrap(names: Sequence[object], seeds: Sequence[Seed], secret_file: str) -> tuple[str, ...]:
    if names and not (seeds and secret_file):
        raise InvalidRequest(
            "bootstrap needs a join secret and the addresses of the listed nodes",
            hint="set --join-secret-file and --join too",
        )
    return tuple(dict.fromkeys(checked_name(str(name), "bootstrap") for name in names))


def _join_token(options: UpOptions, environ: Mapping[str, str], file: object) -> JoinTokenText | None:
    """Return the token from the flags, else $GPULAYER_JOIN_TOKEN, else the token file. Errors never include it."""
    if options.join_token is not None and options.join_token_file is not None:
        raise InvalidRequest("--token and --token-file cannot be used together", hint="pass only one of them")
    text = options.join_token
    if text is None and options.join_token_file is None:
        text = environ.get("GPULAYER_JOIN_TOKEN") or None
    if text is None and file:
        # A configured token file may be deleted after the join. way_in() reports it missing if it is needed.
        text = _read_token_file(str(file), may_lack=options.join_token_file is None)
    return parse_join_token(text.strip()) if text is not None else None


def _read_token_file(path: str, *, may_lack: bool) -> str | None:
    try:
        # The file may hold the whole command that `token create --join` prints.
        text = read_text(path, "--token-file").strip()
        return text.removeprefix("GPULAYER_JOIN_TOKEN=").partition(" gpulayer up ")[0]
    except InvalidRequest as error:
        if may_lack and isinstance(error.__cause__, FileNotFoundError):
            return None
        raise


def _advertise(bind: str, asked: object) -> str:
    """Return the address to advertise, or an empty string if it must be detected."""
    is_loopback = ipaddress.ip_address(bind).is_loopback
    if asked:
        advertise = _checked_address("advertise", str(asked))
        if not is_loopback and not Address(advertise, 1).is_usable_elsewhere:
            raise InvalidRequest(
                f"advertise: other hosts cannot reach {advertise}, but this node listens on {bind}",
                hint="advertise an address that other hosts can reach, or omit --bind for a single-host cluster",
            )
        if not shares_family(bind, advertise):
            raise InvalidRequest(
                f"advertise: connections to {advertise} cannot reach this node, which listens on {bind}",
                hint="use --bind :: to listen on all IPv4 and IPv6 addresses",
            )
        return advertise
    if ipaddress.ip_address(bind).is_unspecified:
        return ""
    if not is_loopback and not Address(bind, 1).is_usable_elsewhere:
        raise InvalidRequest(
            f"bind: {bind} is link-local and cannot be advertised to other hosts",
            hint="set another address with --advertise",
        )
    return bind


def _checked_address(what: str, text: str) -> str:
    if text == "localhost":
        return "127.0.0.1"
    hint = "use an address of this host without a port, such as 10.0.0.5 (`ip address` lists them)"
    try:
        address = ipaddress.ip_address(text.strip("[]"))
    except ValueError:
        raise InvalidRequest(f"{what}: {text!r} is not an IP address", hint=hint) from None
    if address.is_multicast or "%" in str(address) or str(address) == "255.255.255.255":
        raise InvalidRequest(f"{what}: {text!r} is a multicast, broadcast or scoped address", hint=hint)
    # Normalise ::ffff:10.0.0.5 to 10.0.0.5, or it would count as a different address.
    return str(getattr(address, "ipv4_mapped", None) or address)


def _checked_cpus(value: float | str) -> int:
    if isinstance(value, str):
        value = parse_cpus(value, "resources.cpus") / MILLI
    if not 0 < value <= 100_000:
        raise InvalidRequest(
            f"resources.cpus: {value} is not between 0 and 100000", hint="omit it to use all available CPUs"
        )
    return round(value * MILLI)


def _checked_bytes(value: int | str) -> int:
    number = parse_size(value, "logs.max_bytes") * 2**20 if isinstance(value, str) else value
    # A segment must hold one whole chunk as it is read from the pipe.
    if not 64 * 1024 <= number <= 2**40:
        raise InvalidRequest(
            f"logs.max_bytes: {value} is not between 64 KiB and 1 TiB", hint='use a size such as "10MiB"'
        )
    return number


def _checked_accounts(supervision: Mapping[str, Any], run_as: str | None) -> AccountSettings:
    """Check only the names. The accounts are looked up later, because a directory server may be down at boot."""
    names = {key: supervision[key] for key in AccountSettings.__struct_fields__ if key in supervision}
    names |= {} if run_as is None else {"run_as": run_as}
    for key, name in names.items():
        if not USER_PATTERN.fullmatch(name):
            raise InvalidRequest(
                f"supervision.{key}: {name!r:.80} is not an account name", hint="use a name such as gpulayer-jobs"
            )
    if len(set(names.values())) < len(names):
        raise InvalidRequest(
            "supervision.fallback_account is the same as run_as, so users could read the secrets of other jobs",
            hint="use two accounts",
        )
    return AccountSettings(**names)


def _checked_ports(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d{1,5})-(\d{1,5})", text)
    low, high = (int(match[1]), int(match[2])) if match else (0, 0)
    if not 1024 <= low <= high <= 65535:
        raise InvalidRequest(
            f"supervision.service_ports: {text!r} is not a valid port range", hint='use a range such as "20000-29999"'
        )
    return low, high


def _node_name(given: str) -> str:
    """Return the given name. The host's own name, which is also the default, is shortened to a valid one."""
    host = socket.gethostname()
    if not given or (given == host and not re.fullmatch(r"[a-z0-9-]+", host)):
        return name_from_host(host) or "node"
    return checked_name(given)
