"""Run etcd (Debian's etcd-server) as the baseline of bench_cluster_api, on the same hosts and disk in the same run.

The ratio to etcd's times carries over to other machines better than absolute times do.
"""

import inspect
import json
import shutil
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.hosts.network import Host
from tests.integration.daemon import wait_for
from tests.integration.programs import python


def read_answer(connection: socket.socket) -> tuple[int, bytes]:
    """Return the status and body of an HTTP response that has a Content-Length."""
    answer = b""
    while True:
        head, has_head, body = answer.partition(b"\r\n\r\n")
        if has_head and len(body) >= int(head.lower().partition(b"content-length:")[2].split(b"\r\n")[0]):
            return int(answer.split(b" ", 2)[1]), body
        more = connection.recv(65536)
        if not more:
            raise ConnectionResetError("the connection has ended")
        answer += more


# Sends puts to etcd's JSON gateway over one persistent connection, and prints the seconds of each as JSON.
_PUTS = f"""
import json, socket, sys, time
{inspect.getsource(read_answer)}
host, count, pause = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
connection = socket.create_connection((host, 2379), timeout=10)
body = json.dumps({{"key": "a2V5", "value": "eHh4" * 100}})
request = f"POST /v3/kv/put HTTP/1.1\\r\\nHost: etcd\\r\\nContent-Length: {{len(body)}}\\r\\n\\r\\n{{body}}".encode()
found = []
for _ in range(count):
    began = time.perf_counter()
    connection.sendall(request)
    assert read_answer(connection)[0] == 200
    found.append(time.perf_counter() - began)
    time.sleep(pause)
print(json.dumps(found))
"""


class Etcd:
    """An etcd cluster with default settings and one member on each host."""

    def __init__(self, directory: Path, hosts: Sequence[Host]) -> None:
        self._hosts = hosts
        members = ",".join(f"{host.namespace}=http://{host.address}:2380" for host in hosts)
        self.processes = [
            subprocess.Popen(
                host.inside(
                    "etcd",
                    *("--name", host.namespace, "--data-dir", str(directory / f"etcd-{host.number}")),
                    *("--initial-cluster", members, "--initial-advertise-peer-urls", f"http://{host.address}:2380"),
                    *("--listen-peer-urls", f"http://{host.address}:2380"),
                    *("--listen-client-urls", f"http://{host.address}:2379"),
                    *("--advertise-client-urls", f"http://{host.address}:2379"),
                ),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for host in hosts
        ]
        wait_for(self._is_ready, 30)

    def _is_ready(self) -> bool:
        try:
            return bool(self.puts(1, 0.0))
        except subprocess.CalledProcessError:
            return False

    def puts(self, count: int, pause: float) -> list[float]:
        """Time puts at the leader, to avoid forwarding. The leader is taken to be the member that responds fastest."""
        tried = {host: min(self._puts(host, 5, 0.0)) for host in self._hosts}
        return self._puts(min(tried, key=lambda host: tried[host]), count, pause)

    @staticmethod
    def _puts(host: Host, count: int, pause: float) -> list[float]:
        told = host.run(*python(_PUTS), host.address, str(count), str(pause))
        return [float(seconds) for seconds in json.loads(told)]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait(10)


def is_here() -> bool:
    return shutil.which("etcd") is not None
