"""What ten public training projects read and write, by their own layouts and defaults."""

from typing import NamedTuple

SMALL = 2**10
MEDIUM = 20 * 2**20
LARGE = 1200 * 2**20


class Use(NamedTuple):
    arguments: tuple
    reads: tuple
    """Beside the project's inputs."""
    writes: tuple
    renames: tuple = ()
    copy_output: str = ""
    """The output that it reads, although its command does not name it."""


class PublicProject(NamedTuple):
    ignored: str
    inputs: dict
    earlier_outputs: dict
    declaration: str
    train: Use
    resume: Use
    tracked: tuple = ()
    directory: str = "."


NANOGPT = "out-shakespeare-char/ckpt.pt"
HYDRA = "logs/train/runs/T1/checkpoints/last.ckpt"
TIMM = "output/train/T1/last.pth.tar"
IMAGENET = "imagenet/checkpoint.pth.tar"
YOLO = "runs/train/exp/weights/last.pt"
BASICSR = "experiments/edsr/models/net_g_latest.pth"
LITGPT = "out/finetune/lora/final/lit_model.pth"
LLAMA = "saves/llama3-8b/lora/sft/adapter_model.safetensors"
SERIES = ("checkpoints/S/checkpoint.pth", "results/S/metrics.npy", "test_results/S/0.pdf")
DIT = "results/000-DiT/checkpoints/0050000.pt"

PROJECTS = {
    "nanoGPT": PublicProject(
        ignored="*.bin\n*.pkl\n*.pt\n",
        tracked=("data/shakespeare_char/prepare.py",),
        inputs={"data/shakespeare_char/train.bin": SMALL},
        earlier_outputs={NANOGPT: MEDIUM},
        declaration='links = ["data"]\noutputs = ["out*"]',
        train=Use((), (), (NANOGPT,)),
        resume=Use(("--init_from=resume", "--out_dir=out-shakespeare-char"), (NANOGPT,), (NANOGPT,)),
    ),
    "lightning-hydra-template": PublicProject(
        ignored="/data/\n/logs/\n",
        tracked=("data/.gitkeep", "logs/.gitkeep"),
        inputs={"data/MNIST/raw/train-images": MEDIUM},
        earlier_outputs={HYDRA: SMALL},
        declaration='links = ["data"]\noutputs = ["logs"]',
        train=Use((), (), (HYDRA.replace("T1", "T2"),)),
        resume=Use((f"ckpt_path={HYDRA}",), (HYDRA,), (HYDRA.replace("T1", "T2"),)),
    ),
    "pytorch-image-models": PublicProject(
        ignored="output/\n*.tar\n*.pth\n*.pt\n",
        inputs={"data/train/n01/1.jpg": SMALL},
        earlier_outputs={TIMM: MEDIUM},
        declaration='links = ["data"]\noutputs = ["output"]',
        train=Use((), (), (TIMM.replace("T1", "T2"),)),
        resume=Use(("--resume", TIMM), (TIMM,), (TIMM.replace("T1", "T2"),)),
    ),
    "examples": PublicProject(
        ignored="data\n*.pyc\n",
        tracked=("imagenet/main.py",),
        directory="imagenet",
        inputs={},
        earlier_outputs={IMAGENET: MEDIUM},
        declaration='outputs = ["*.pth.tar"]',
        train=Use((), (), (IMAGENET,)),
        resume=Use(("--resume", "checkpoint.pth.tar"), (IMAGENET,), (IMAGENET,)),
    ),
    "yolov5": PublicProject(
        ignored="runs/*\n*.pt\n",
        inputs={"../datasets/coco128/images/9.jpg": SMALL, "yolov5s.pt": SMALL},
        earlier_outputs={YOLO: SMALL},
        declaration='links = ["../datasets", "yolov5s.pt"]\noutputs = ["runs"]',
        train=Use((), (), (YOLO.replace("exp", "exp2"),)),
        resume=Use(("--resume",), (YOLO,), (YOLO,), copy_output="runs"),
    ),
    "BasicSR": PublicProject(
        ignored="datasets/*\nexperiments/*\n",
        tracked=("datasets/README", "experiments/pretrained_models/README"),
        inputs={"datasets/DIV2K/0001.png": SMALL},
        earlier_outputs={BASICSR: SMALL},
        declaration='links = ["datasets", "experiments/pretrained_models"]\noutputs = ["experiments"]',
        train=Use((), (), (BASICSR,), renames=("experiments/edsr", "experiments/edsr_archived")),
        resume=Use(("--auto_resume",), (BASICSR,), (BASICSR,), copy_output="experiments"),
    ),
    "litgpt": PublicProject(
        ignored="checkpoints\nout\n",
        inputs={"checkpoints/microsoft/phi-2/lit_model.pth": LARGE},
        earlier_outputs={LITGPT: LARGE},
        declaration='links = ["checkpoints"]\noutputs = ["out"]',
        train=Use(("checkpoints/microsoft/phi-2",), (), (LITGPT,)),
        resume=Use(("out/finetune/lora/final",), (LITGPT,), ()),
    ),
    "LLaMA-Factory": PublicProject(
        ignored="saves/\n",
        inputs={},
        earlier_outputs={LLAMA: MEDIUM},
        declaration='outputs = ["saves"]',
        train=Use((), (), (LLAMA,)),
        resume=Use((), (LLAMA,), (), copy_output="saves"),
    ),
    "Time-Series-Library": PublicProject(
        ignored="/dataset/\n/checkpoints/\n/results/\n/test_results/\n",
        inputs={"dataset/ETT/ETTh1.csv": SMALL},
        earlier_outputs=dict.fromkeys(SERIES, SMALL),
        declaration='links = ["dataset"]\noutputs = ["checkpoints", "results", "test_results"]',
        train=Use((), (), SERIES),
        resume=Use(("--is_training", "0"), SERIES[:1], SERIES[1:], copy_output="checkpoints"),
    ),
    "DiT": PublicProject(
        ignored="",
        inputs={},
        earlier_outputs={DIT: LARGE},
        declaration='outputs = ["results"]',
        train=Use((), (), (DIT.replace("000-", "001-"),)),
        resume=Use(("--ckpt", DIT), (DIT,), ("sample.png",)),
    ),
}
