"""Start the replicas and the other proxies for bench_gateway. Everything listens on 127.0.0.1 only."""

import http.client
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from tests.own_ports import free_port

PATH = "/v1/chat/completions"
ANSWER = {"id": "c", "object": "chat.completion", "choices": [{"message": {"content": "word " * 60}}]}
ANSWER |= {"usage": {"prompt_tokens": 250, "completion_tokens": 60, "total_tokens": 310}}
TOKEN_STREAM = [sys.executable, "-I", "-S", str(Path(__file__).with_name("token_stream.py"))]
START_SECONDS_MAX = 60.0
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
}


@dataclass(frozen=True)
class Proxy:
    name: str
    port: int
    pid: int
    key: str = "unused"
    other_pids: tuple[int, ...] = ()
    """Further processes whose CPU time counts."""

    def cpu_seconds(self) -> float:
        """Return the time that the process's threads have run."""
        threads = [
            path for pid in (self.pid, *self.other_pids) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")
        ]
        return sum(int(path.read_text().split()[0]) for path in threads) / 1e9

    def peak_mib(self) -> float:
        return int(Path(f"/proc/{self.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024

    def status(self, *, is_stream: bool = False) -> int | None:
        """Send one request, and return the response's status, or None if there is none."""
        body = json.dumps({"model": "m", "stream": is_stream, "messages": [{"role": "user", "content": "hello"}]})
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.key}"}
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=START_SECONDS_MAX)) as connection:
            try:
                connection.request("POST", PATH, body.encode(), headers)
                with connection.getresponse() as response:
                    return response.status
            except OSError, http.client.HTTPException:
                return None


def program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(name, path="/usr/sbin")


class Processes(ExitStack):
    """The processes of one scenario, which are killed on exit."""

    def __init__(self, directory: Path, *, is_stream: bool) -> None:
        super().__init__()
        self._directory, self._is_stream = directory, is_stream

    def start(self, name: str, command: Sequence[object], port: int, key: str = "unused") -> Proxy:
        """Start a server, and wait until it has answered a request."""
        log = self._directory / f"{port}.log"
        environment = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
        with log.open("w") as output:
            process = subprocess.Popen(
                [str(word) for word in command], stdout=output, stderr=output, env=environment | OFFLINE
            )
        self.callback(process.wait)
        self.callback(process.kill)
        proxy, deadline = Proxy(name, port, process.pid, key), time.monotonic() + START_SECONDS_MAX
        while proxy.status(is_stream=self._is_stream) != 200:
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{name} did not start:\n{log.read_text()[-2000:]}")
            time.sleep(0.01)
        return proxy

    def static_replicas(self, ports: Sequence[int]) -> Proxy:
        """Start one nginx that answers on all ports at once. Return it as the baseline without a proxy."""
        listen = "".join(f"listen 127.0.0.1:{port};" for port in ports)
        locations = (
            f"location {PATH} {{ return 200 '{json.dumps(ANSWER)}'; }}"
            """location / { return 200 '{"served_model_name":"m"}'; }"""
        )
        return self._nginx("no proxy", f"server {{ {listen} default_type application/json; {locations} }}", ports[0])

    def streaming_replicas(self, ports: Sequence[int], events_per_second: int) -> Proxy:
        return self.start("no proxy", [*TOKEN_STREAM, "serve", events_per_second, *ports], ports[0])

    def peers(self, replicas: Sequence[int], sglang_python: str | None) -> list[Proxy]:
        """Start each installed peer in front of the replicas, and print why the others are skipped."""
        started = []
        for name, start in (("haproxy", self._haproxy), ("nginx", self._nginx_proxy)):
            if program(name):
                started.append(start(replicas, free_port()))
            else:
                print(f"skipped {name}: it is not installed")
        if sglang_python and shutil.which(sglang_python):
            started.append(self._sglang(sglang_python, replicas, free_port()))
        else:
            print("skipped sglang-router: --sglang-python does not name a Python that has it")
        return started

    def litellm(self, replicas: Sequence[int], python: str | None) -> list[Proxy]:
        """Start LiteLLM's proxy, with one key and without a database or limits, if it is beside `python`."""
        if not python or not (command := Path(python).with_name("litellm")).exists():
            print("skipped LiteLLM: it is not installed")
            return []
        targets = [
            {"model": "openai/m", "api_key": "none", "api_base": f"http://127.0.0.1:{each}/v1"} for each in replicas
        ]
        config, port = self._directory / "litellm.yaml", free_port()
        models, key = [{"model_name": "m", "litellm_params": each} for each in targets], f"sk-{secrets.token_hex(32)}"
        config.write_text(json.dumps({"model_list": models, "general_settings": {"master_key": key}}))
        return [self.start("LiteLLM", [command, "--config", config, "--host", "127.0.0.1", "--port", port], port, key)]

    def _haproxy(self, replicas: Sequence[int], port: int) -> Proxy:
        lines = [
            *("global", "nbthread 1", "maxconn 4000"),
            *("defaults", "mode http", "option forwardfor", "option http-no-delay", "http-reuse always"),
            *("timeout connect 5s", "timeout client 60s", "timeout server 60s"),
            *("listen models", f"bind 127.0.0.1:{port}", "balance leastconn"),
            *(f"server replica{each} 127.0.0.1:{each}" for each in replicas),
        ]
        config = self._directory / f"{port}.conf"
        config.write_text("\n".join(lines) + "\n")
        return self.start("HAProxy", [program("haproxy"), "-db", "-f", config], port)

    def _nginx_proxy(self, replicas: Sequence[int], port: int) -> Proxy:
        servers = "".join(f"server 127.0.0.1:{each};" for each in replicas)
        upstream = f"upstream replicas {{ least_conn; {servers} keepalive 64; keepalive_requests 100000000; }}"
        relay = (
            'proxy_pass http://replicas; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off;'
        )
        server = f"server {{ listen 127.0.0.1:{port} backlog=4096; location / {{ {relay} }} }}"
        return self._nginx("nginx", upstream + server, port)

    def _nginx(self, name: str, http: str, port: int) -> Proxy:
        config = self._directory / f"{port}.conf"
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {port}-{kind};" for kind in kinds)
        config.write_text(
            f"daemon off; master_process off; pid {port}.pid; events {{ worker_connections 8192; }}"
            f"http {{ access_log off; keepalive_requests 100000000; {temporary} {http} }}"
        )
        return self.start(name, [program("nginx"), "-e", "stderr", "-p", self._directory, "-c", config], port)

    def _sglang(self, python: str, replicas: Sequence[int], port: int) -> Proxy:
        command = [
            *(python, "-m", "sglang_router.launch_router", "--policy", "cache_aware", "--log-level", "error"),
            *(
                "--host",
                "127.0.0.1",
                "--port",
                port,
                "--prometheus-host",
                "127.0.0.1",
                "--prometheus-port",
                free_port(),
            ),
            *("--worker-urls", *(f"http://127.0.0.1:{each}" for each in replicas)),
        ]
        return self.start("sglang-router", command, port)
