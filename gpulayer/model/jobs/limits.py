"""The limits of a job specification."""

# execve(2) accepts 2 MiB of arguments and environment, and 128 KiB per string. A quarter of the total leaves room for
# the node's variables and keeps log entries small.
COMMAND_BYTES_MAX = 512 * 1024
STRING_BYTES_MAX = 128 * 1024 - 1
REPLICAS_MAX = 10_000
# Each has a shim, which is a process with its own memory and files, also if the replica reserves nothing.
NODE_REPLICAS_MAX = 1000
# Replicas that start together must fit into one plan (core/placement/draft.py).
TOGETHER_MAX = 500
# Explaining why a job waits matches every pattern against every GPU model.
GPU_MODELS_MAX = 32
GPU_MODEL_CHARS_MAX = 128
VOLUMES_MAX = 32
NODE_NAMES_MAX = 4096
# The reason why a job waits quotes its labels and vendor, in every user's job list.
LABELS_MAX = 64
LABEL_CHARS_MAX = 320
VENDOR_CHARS_MAX = 64
PATH_BYTES_MAX = 4096
PORTS_MAX = 64
# PID_MAX_LIMIT, the highest value that the kernel accepts in pids.max.
PIDS_MAX = 4 * 2**20
# The kernel's least quota is 1 ms, and the period is 100 ms.
CPU_LIMIT_MILLI_MIN = 10
