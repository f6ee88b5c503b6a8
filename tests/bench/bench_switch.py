"""Measure the parts of a wake beside the latest release: `python -m tests.bench.bench_switch MODE`.

- models: two GGUF models take turns on a host with room for one, also under Ollama. Needs llama-server and ollama.
- weights: a stand-in imports for 10 s, and then reads weights that are not in the page cache.
- programs: the CPU time of a daemon's start, and of `gpulayer status`.
"""

import argparse
import http.client
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import gpulayer as gl
from tests import page_cache
from tests.bench import beside
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.traffic import gateway_port
from tests.own_ports import free_port
from tests.serving import smollm2

CONTEXT, THREADS = 2048, 2
# Between two switches. A model that has only just answered counts as busy, and does not yield at once.
PAUSE_SECONDS = 1.5
IMPORT_SECONDS = 10
STAND_IN = """
import glob, os, sys, time
began = time.monotonic()
time.sleep(float(sys.argv[1]))
buffer = bytearray(2**20)
for path in sorted(glob.glob(os.environ["GPULAYER_WEIGHTS"] + "/*")):
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass
print(time.monotonic() - began)
"""


@contextmanager
def daemon_of(source, **options):
    """Start a daemon of this source. Its commands use the same."""
    with tempfile.TemporaryDirectory() as home:
        command = ["env", f"PYTHONPATH={source.directory}", sys.executable, "-P", "-m", "gpulayer"]
        daemon = Daemon(Path(home), command=command, **options)
        try:
            yield daemon.start()
        finally:
            daemon.end()


def spread(seconds):
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


# --- models ---


def first_token(port, model):
    """Return the seconds until the first token. Raises ConnectionError if the server is not ready."""
    body = json.dumps({"model": model, "prompt": "The capital of France is", "max_tokens": 1, "stream": True})
    began = time.perf_counter()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(response.status, response.read())
        assert response.readline().startswith(b"data:")
        seconds = time.perf_counter() - began
        response.read()
    return seconds


def two_models(directory):
    """Ollama would take two equal files for one model, so the last weight differs."""
    content = smollm2.model_path().read_bytes()
    (directory / "a.gguf").write_bytes(content)
    (directory / "b.gguf").write_bytes(content[:-4] + bytes([content[-4] ^ 1]) + content[-3:])
    return {name: directory / f"{name}.gguf" for name in "ab"}


def by_ollama(stack, directory, files):
    port, nowhere = free_port(), f"http://127.0.0.1:{free_port()}"
    env = os.environ | {"HOME": str(directory), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_MAX_LOADED_MODELS": "1"}
    env |= {"OLLAMA_NO_CLOUD": "1", "HTTP_PROXY": nowhere, "HTTPS_PROXY": nowhere}
    quiet = {"env": env, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    stack.callback(stack.enter_context(subprocess.Popen(["ollama", "serve"], **quiet)).terminate)
    wait_for(lambda: subprocess.run(["ollama", "list"], **quiet).returncode == 0)
    for name, path in files.items():
        settings = f"FROM {path}\nPARAMETER num_ctx {CONTEXT}\nPARAMETER num_thread {THREADS}\n"
        (directory / "Modelfile").write_text(settings + 'TEMPLATE "{{ .Prompt }}"\n')
        subprocess.run(["ollama", "create", name, "--file", directory / "Modelfile"], check=True, **quiet)
    return lambda model: first_token(port, model)


def by_gpulayer(stack, source, files):
    """Return the switch through a daemon, and the same switch by hand with the daemon's command."""
    daemon = stack.enter_context(daemon_of(source, config='[resources]\nmemory = "3GiB"\n'))
    for path in files.values():
        as_in_ollama = "--ctx-size", str(CONTEXT), "--parallel", "1", "--threads", str(THREADS)
        done = daemon.cli("serve", str(path), "--public", "--memory", "2GiB", "--", *as_in_ollama)
        assert done.returncode == 0, done.stderr
    port, own_port, running = gateway_port(daemon), free_port(), []
    stack.callback(lambda: [(each.kill(), each.wait()) for each in running])
    specs = {name: daemon.call("GET", f"/v1/jobs/{name}/spec") for name in files}

    def by_hand(model):
        began = time.perf_counter()
        while running:
            running[0].terminate()
            running.pop().wait()
        env = os.environ | specs[model]["env"] | {"GPULAYER_WEIGHTS": str(files[model].parent)}
        env |= {"GPULAYER_HOST": "127.0.0.1", "GPULAYER_PORT": str(own_port)}
        running.append(subprocess.Popen(specs[model]["command"], env=env, stderr=subprocess.DEVNULL))
        while running[0].poll() is None:
            with suppress(ConnectionError):
                return time.perf_counter() - began + first_token(own_port, model)
            time.sleep(0.005)
        raise RuntimeError(f"llama-server exited with {running[0].returncode}")

    return lambda model: first_token(port, model), by_hand


def models(given):
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        files = two_models(directory := Path(name))
        switches = {"Ollama": by_ollama(stack, directory, files)} if shutil.which("ollama") else {}
        sources = stack.enter_context(beside.sources(given.only))
        for source in sources:
            switches[source.label], switches[f"{source.label}, by hand"] = by_gpulayer(stack, source, files)
        taken = {label: [] for label in switches}
        for sample in range(-2, given.samples):
            for label, switch in switches.items():
                time.sleep(PAUSE_SECONDS / len(switches))
                seconds = switch("ab"[sample % 2])
                taken[label] += [seconds] if sample >= 0 else []
    for label, seconds in taken.items():
        print(f"{label}: {spread(seconds)}")
    for source in sources:
        pairs = zip(taken[source.label], taken[f"{source.label}, by hand"], strict=True)
        print(f"{source.label}, beyond the exit and the start: {spread([ours - own for ours, own in pairs])}")


# --- weights ---


def stand_in_seconds(daemon, references, import_seconds):
    assert all(map(page_cache.evict, daemon.data_dir.glob("weights/sets/*/part-*")))
    job = daemon.batch([sys.executable, "-c", STAND_IN, str(import_seconds)], weights=references)
    wait_for(lambda: daemon.job(job)["ended_at_utc"], 10 * SECONDS_MAX)
    return float(daemon.output(job)[-1])


def weights(given):
    with tempfile.TemporaryDirectory() as directory, beside.sources(given.only) as sources:
        for number in range(given.gib):
            Path(directory, f"part-{number}").write_bytes(os.urandom(2**20) * 1024)
        for source in sources:
            with daemon_of(source) as daemon:
                first = daemon.client().submit(gl.batch(["true"], weights=[directory]))
                first.wait()
                references = daemon.call("GET", f"/v1/jobs/{first.id}/spec")["weights"]
                reads = [stand_in_seconds(daemon, references, 0) for _ in range(given.samples)]
                starts = [stand_in_seconds(daemon, references, IMPORT_SECONDS) for _ in range(given.samples)]
            print(
                f"{source.label}: reading alone {spread(reads)}; after {IMPORT_SECONDS} s of imports {spread(starts)}"
            )


# --- programs ---


def cpu_of_children():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def programs(given):
    with beside.sources(given.only) as sources:
        taken = {(source.label, what): [] for source in sources for what in ("a daemon's start", "status")}
        for sample in range(-1, given.samples):  # the first one compiles the release's bytecode
            for source in sources:
                with daemon_of(source, env={"PYTHONDONTWRITEBYTECODE": ""}) as daemon:
                    ticks = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()[11:15]
                    start, before = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), cpu_of_children()
                    assert daemon.cli("status").returncode == 0
                    status = cpu_of_children() - before
                if sample >= 0:
                    taken[source.label, "a daemon's start"].append(start)
                    taken[source.label, "status"].append(status)
    for (label, what), seconds in taken.items():
        print(f"{label}, {what}: {statistics.median(seconds) * 1000:.0f} ms of CPU time")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = {mode.__name__: mode for mode in (models, weights, programs)}
    parser.add_argument("mode", choices=modes)
    parser.add_argument("--samples", type=int, default=10)
    parser.add_argument("--gib", type=int, default=4, help="weights: their size")
    beside.add_option(parser)
    given = parser.parse_args()
    modes[given.mode](given)


if __name__ == "__main__":
    main()
