"""The error in the output of an engine that has failed to start."""

import pytest

from gpulayer.core.replica.start_errors import start_error, with_errors
from tests.serving.chatty_engine import NO_ROOM

# Of the real llama-server.
BAD_VALUE = ['error while handling argument "--ctx-size": stoi', "", "usage:", "to show complete usage, run with -h"]
BAD_FILE = [
    "0.00.008.263 I srv    load_model: loading model 'a.gguf'",
    "0.00.008.932 E gguf_init_from_file_ptr: invalid magic characters: 'x', expected 'GGUF'",
    "0.00.009.189 E gguf_init_from_file_ptr: invalid magic characters: 'x', expected 'GGUF'",
    "0.00.009.204 I srv    operator(): operator(): cleaning up before exit...",
    "0.00.009.616 E srv          main: exiting due to model loading error",
]
# Of vLLM, of NCCL, and of a new and an old PyTorch.
SMALL_SHM = [
    "RuntimeError: Insufficient space in /dev/shm for a buffer: 160 MiB required, 64 MiB free.",
    "NCCL WARN Error while creating shared memory segment /dev/shm/nccl-pZafXL (size 7340384)",
    "RuntimeError: unable to allocate shared memory(shm) for file </torch_2_4_0>: No space left on device (28)",
    "RuntimeError: unable to write to file </torch_739_144252761_4>: No space left on device (28)",
]


@pytest.mark.parametrize(
    ("output", "beginning", "step"),
    [
        (NO_ROOM, "ValueError: To serve at least one request", "--gpus"),
        (BAD_VALUE, "error while handling argument", "arguments after --"),
        (
            ["usage: vllm [-h]", "\x1b[31mvllm serve: error: argument --dtype: invalid choice"],
            "vllm serve: error",
            "--",
        ),
        (BAD_FILE, "E gguf_init_from_file_ptr: invalid magic", None),
        (["vllm: 1: exec: vllm: not found"], "vllm: 1: exec", None),
        (["gpu1:7:9 [0] net_ib.cc:1 NCCL WARN NET/IB : Got completion with error 12"], "gpu1", "NCCL_IB_DISABLE"),
        (["INFO 01-31 12:00:00 [a.py:1] failed once", "NCCL Error 2: system", "done"], "NCCL Error", "NCCL_DEBUG"),
        (["WARNING 01-31 12:00:00 [a.py:1] ImportError: undefined symbol", "ValueError: x"], "ValueError", None),
        (["FileNotFoundError: [Errno 2] No such file or directory: '/dev/shm/model'"], "FileNotFoundError", None),
        *(([line], line, "--shm-size") for line in SMALL_SHM),
        (["10%\r50%\r", ""], "50%", None),
    ],
)
def test_the_cause_is_shown_without_the_lines_around_it(output, beginning, step):
    found = start_error(output)
    [line] = found.lines
    assert line.startswith(beginning)
    assert found.cause is None if step is None else step in found.cause.step


@pytest.mark.parametrize("following", [0, 9, 10, 19, 20, 500])
def test_an_error_stays_in_the_status_and_in_the_shorter_notification(following):
    noise = [str(number) for number in range(following)]
    output = [*noise, "KeyError: 'label'", *noise]
    in_status = with_errors(output, 20)
    in_notification = with_errors(in_status, 10)
    for shown, count in ((in_status, 20), (in_notification, 10)):
        assert (shown.count("KeyError: 'label'"), shown[-1]) == (1, output[-1])
        assert len(shown) <= count
    assert with_errors(noise, 10) == noise[-10:]
