"""Measure the parts of a wake beside the latest release: `python -m tests.bench.bench_switch MODE`.

- models: two GGUF models take turns on a host with room for one, also under Ollama. Needs llama-server and ollama.
- training: a model answers on the CPU beside a training that has the only GPU and a core. Needs llama-server.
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
from functools import partial
from pathlib import Path

import gpulayer as gl
from tests import page_cache
from tests.bench import beside
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.inference import new_key
from tests.integration.traffic import gateway_port
from tests.own_ports import free_port
from tests.serving import smollm2
from tests.serving.ollama import ollama_in
from tests.serving.serve_command import in_background

CONTEXT, THREADS = 2048, 2
# Between two switches. A model that has only just answered counts as busy, and does not yield at once.
PAUSE_SECONDS = 1.5
# What the model's own template makes of one message.
CHAT_TEMPLATE = """<|im_start|>system
You are a helpful AI assistant named SmolLM, trained by Hugging Face<|im_end|>
<|im_start|>user
{{ .Prompt }}<|im_end|>
<|im_start|>assistant
"""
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
        command = source.command
        daemon = Daemon(Path(home), command=command, **options)
        try:
            yield daemon.start()
        finally:
            daemon.end()


def spread(seconds):
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


# --- models ---


def headers_with(key):
    return {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {key}"} if key else {})


def first_token(port, model, key=""):
    """Return the seconds until the first token. Raises ConnectionError if the server is not ready."""
    # A chat's template adds about 30 tokens, which the engine must read first.
    messages = [{"role": "user", "content": "Hello"}]
    body = json.dumps({"model": model, "messages": messages, "max_tokens": 1, "stream": True})
    began = time.perf_counter()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
        connection.request("POST", "/v1/chat/completions", body, headers_with(key))
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(response.status, response.read())
        events = (json.loads(line[5:]) for line in response if line.startswith(b"data: {"))
        next(event for event in events if event["choices"][0]["delta"].get("content"))
        seconds = time.perf_counter() - began
        response.read()
    return seconds


def tokens_per_second(port, model, key=""):
    """Return the rate after the first token. Raises ConnectionError if the request is refused."""
    messages = [{"role": "user", "content": "Write a long story about a lighthouse."}]
    body = {"model": model, "messages": messages, "max_tokens": 128, "temperature": 0, "stream": True}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
        connection.request("POST", "/v1/chat/completions", json.dumps(body), headers_with(key))
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(response.status, response.read())
        events = (json.loads(line[5:]) for line in response if line.startswith(b"data: {"))
        times = [time.perf_counter() for event in events if event["choices"][0]["delta"].get("content")]
    return (len(times) - 1) / (times[-1] - times[0])


def two_models(directory):
    """Ollama would take two equal files for one model, so the last weight differs."""
    content = smollm2.model_path().read_bytes()
    (directory / "a.gguf").write_bytes(content)
    (directory / "b.gguf").write_bytes(content[:-4] + bytes([content[-4] ^ 1]) + content[-3:])
    return {name: directory / f"{name}.gguf" for name in "ab"}


def by_ollama(stack, directory, files):
    ollama = stack.enter_context(ollama_in(directory, OLLAMA_MAX_LOADED_MODELS="1"))
    for name, path in files.items():
        settings = f"PARAMETER num_ctx {CONTEXT}", f"PARAMETER num_thread {THREADS}", f'TEMPLATE """{CHAT_TEMPLATE}"""'
        ollama.create(name, path, *settings)
    return ollama.port


def by_gpulayer(stack, source, files):
    """Return a daemon's gateway port, and a switch by hand with the daemon's command."""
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

    return port, by_hand


def models(given):
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        files = two_models(directory := Path(name))
        ports = {"Ollama": by_ollama(stack, directory, files)} if shutil.which("ollama") else {}
        switches = {}
        sources = stack.enter_context(beside.sources(given.only))
        for source in sources:
            ports[source.label], switches[f"{source.label}, by hand"] = by_gpulayer(stack, source, files)
        switches |= {label: partial(first_token, port) for label, port in ports.items()}
        taken = {label: [] for label in switches}
        for sample in range(-2, given.samples):
            for label, switch in switches.items():
                time.sleep(PAUSE_SECONDS / len(switches))
                seconds = switch("ab"[sample % 2])
                taken[label] += [seconds] if sample >= 0 else []
        rounds = [{label: tokens_per_second(port, "a") for label, port in ports.items()} for _ in range(given.samples)]
    for label in ports:
        print(f"{label}: {statistics.median(rates[label] for rates in rounds):.1f} tokens per second")
    for label, seconds in taken.items():
        print(f"{label}: {spread(seconds)}")
    for source in sources:
        pairs = zip(taken[source.label], taken[f"{source.label}, by hand"], strict=True)
        print(f"{source.label}, beyond the exit and the start: {spread([ours - own for ours, own in pairs])}")


# --- training ---

ONE_GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "NVIDIA L4"\nmemory = "24GiB"\n'
TRAINING = "while True: sum(range(10**6)); print('step', flush=True)"


def training(given):
    with beside.sources("now") as (source,), daemon_of(source, config=ONE_GPU) as daemon:
        for name, options in (("chat", ()), ("alone", ("--gpus", "0"))):
            done = daemon.cli("serve", str(smollm2.model_path()), "--model", name, *options)
            assert done.returncode == 0, done.stderr
        port = gateway_port(daemon)
        key = new_key(daemon, [port])["token"]  # a public model would not yield at once
        alone = statistics.median(tokens_per_second(port, "alone", key) for _ in range(given.samples))
        began = time.perf_counter()
        with in_background(daemon, "run", "--", sys.executable, "-c", TRAINING) as screen:
            screen.wait_for("step\n")
            print(f"the training's first step: {time.perf_counter() - began:.1f} s")
            print(f"the first token on the CPU: {first_token(port, 'chat', key):.1f} s")

            def steps_per_second(meanwhile):
                steps, began = screen.text.count("step"), time.perf_counter()
                meanwhile()
                return (screen.text.count("step") - steps) / (time.perf_counter() - began)

            rates, ratios = [], []
            for _ in range(given.samples):
                undisturbed = steps_per_second(lambda: time.sleep(2))
                disturbed = steps_per_second(lambda: rates.append(tokens_per_second(port, "chat", key)))
                ratios.append(disturbed / undisturbed)
    print(f"tokens per second: {statistics.median(rates):.1f} beside the training, {alone:.1f} alone")
    print(f"the training keeps {statistics.median(ratios):.0%} of its speed")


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
    modes = {mode.__name__: mode for mode in (models, training, weights, programs)}
    parser.add_argument("mode", choices=modes)
    parser.add_argument("--samples", type=int, default=10)
    parser.add_argument("--gib", type=int, default=4, help="weights: their size")
    beside.add_option(parser)
    given = parser.parse_args()
    modes[given.mode](given)


if __name__ == "__main__":
    main()
