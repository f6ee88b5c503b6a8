"""Test the translation of #SBATCH lines, without a daemon."""

from datetime import datetime
from fnmatch import fnmatchcase
from typing import Any

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.slurm.cli.nodes import Cluster, Node
from tests.optional.slurm.translating import NOW, translated


@pytest.mark.parametrize(
    ("directives", "expected"),
    [
        ("--gres=gpu", {"gpus": "1", "gpu_model": None, "cpus": "1", "name": "job"}),
        ("--gres=gpu:a100:2", {"gpus": "2"}),
        ("--gres=gpu:rtx3090", {"gpus": "1"}),
        ("--gres gpu:3090:2", {"gpus": "2"}),
        ("-N2 -G h100:8", {"nodes": 2, "gpus": "4"}),
        ("--nodes=2-4; --ntasks=8; --gpus-per-task=1; -c 6", {"nodes": 2, "gpus": "4", "cpus": "24"}),
        ("--ntasks=8 --tasks-per-node=4", {"nodes": 2, "cpus": "4"}),
        ("--gpus-per-node=2; --cpus-per-gpu=3; --mem-per-gpu=1G", {"cpus": "6", "memory": "2048MiB"}),
        ("-n 2 -c 3 --mem-per-cpu=100   # six CPUs", {"memory": "600MiB", "nodes": None}),
        ("--mem=16GB; --tmp=1T", {"memory": "16384MiB", "disk": "1048576MiB"}),
        ("--mem=0", {"memory": None}),
        ("--time=90", {"timeout": "5400s"}),
        ("--time=1:30", {"timeout": "90s"}),
        ("-t 01:00:30", {"timeout": "3630s"}),
        ("--time=1-2", {"timeout": "93600s"}),
        ("--time=1-2:30", {"timeout": "95400s"}),
        ("--time=0-00:00:05", {"timeout": "5s"}),
        ("--time=UNLIMITED", {"timeout": None}),
        ("--array=0-99%4", {"completions": 100, "indices": None, "parallelism": 4}),
        ("-a 1,5-25:10", {"indices": "1,5-25:10", "parallelism": None}),
        ("--dependency=afterok:a:b,afterany:c", {"after": ["a", "b"], "after_any": ["c"]}),
        ('--job="My Run_3"', {"name": "my-run-3"}),
        ("--requeue", {"retry_max_attempts": 10, "retries": None}),
        ("--requeue; --no-requeue", {"retry_max_attempts": None}),
        ("--chdir=/srv/app; -w gpu1", {"workdir": "/srv/app", "bundle": None, "node": "gpu1"}),
        ("--gres=lscratch:200,gpu:a100:2,gpumem:20g", {"gpus": "2", "gpu_memory": "20480MiB"}),
        ("--tres-per-task=cpu=3,gres/gpu=2; --mincpus=2", {"gpus": "2", "cpus": "3"}),
        ("--exclusive", {"exclusive": True, "gpus": None}),
        ("--exclusive=user", {"exclusive": None}),
        ("-x gpu[08-10],login", {"exclude_node": ["gpu08", "gpu09", "gpu10", "login"]}),
        ("-w gpu[1-2]", {"nodes": 2, "on_nodes": ["gpu1", "gpu2"]}),
        ("-N1 -w gpu[1-2]", {"nodes": None, "on_nodes": ["gpu1", "gpu2"]}),
        ("-J My_Run -d singleton,aftercorr:1207", {"singleton": "my-run", "after_each": ["1207"]}),
        ("-N2 -n3 -c2", {"nodes": 2, "cpus": "4"}),
        ("-N2 -n1", {"nodes": None}),
        ("-N2 -G7", {"nodes": 2, "gpus": "4"}),
        ("-G8 --gpus-per-node=4", {"nodes": 2, "gpus": "4"}),
    ],
)
def test_directives_become_options_of_submit(directives: str, expected: dict[str, Any]) -> None:
    keys = translated(directives).keys
    assert {key: keys.get(key) for key in expected} == expected


@pytest.mark.parametrize(
    ("directives", "named"),
    [
        *((f"--{each}", each.partition("=")[0]) for each in ("constraint=a*2", "constraint=a|", "begin=25:00", "hold")),
        *((f"--{each}", each.partition("=")[0]) for each in ("gres=shard:1", "time=1h", "mem=1.5G", "nodes=0")),
        *((f"--{each}", each.partition("=")[0]) for each in ("array=5-1", "array=0-3%", "signal=KILL", "gpu=1")),
        *((f"--dependency={each}", "dependency") for each in ("after:a", "afternotok:a", "afterok:", "afterok:a?b")),
        ("-N 2 -n 3 --ntasks-per-node=1", "ntasks"),
        ("--gres=gpus:1", "gres"),
        ("--gres=gpu:a40:1,gpu:t4:1", "gres"),
        ("-N 3 -w a,b", "nodelist"),
        ("-x a[2-", "exclude"),
        ("-m arbitrary", "distribution"),
        ("-N 2 --array=1-2", "array"),
        ("-N1 --gres=gpu:2 --gpus=4", "gpus"),
        ("-N1 --gres=gpu:2 --gpus-per-node=2 --gpus-per-task=t4:1 --gpus=a40:2", "gpus-per-task"),
        ("--time=1 --signal=USR1@90", "signal"),
        ("--mem-per-gpu=1G", "mem-per-gpu"),
        ("--url=http://127.0.0.1:1", "url"),
        ("–gres=gpu:1", "–gres"),
        ("--time = 5", "'5'"),
        ("hetjob", "heterogeneous"),
        ("--job-name='open", "quote"),
    ],
)
def test_a_bad_or_unsupported_directive_is_refused_by_name_and_line(directives: str, named: str) -> None:
    with pytest.raises(InvalidRequest) as refusal:
        translated(directives)
    assert refusal.value.message.startswith("job.sh, line 2: ")
    assert named in refusal.value.message


def test_the_command_line_overrides_the_script() -> None:
    keys = translated("--gres=gpu:4; --mem=1G; -t 5; -C x", "-G 1 --mem-per-cpu=7 -t 6 --ignore constraint").keys
    assert (keys["gpus"], keys["memory"], keys["timeout"]) == ("1", "7MiB", "360s")


def test_directives_end_at_the_first_command() -> None:
    keys, notes = translated("-A lab; --mail-type=END", body="\n# text\n##SBATCH -N 9\ntrue\n#SBATCH --gpus=1")
    assert not {"gpus", "nodes"} & keys.keys()
    assert "line 8" in notes[0]
    assert "--account, --mail-type" in notes[1]


def test_the_job_gets_the_variables_that_it_reads_but_no_credential() -> None:
    shell = {"PATH": "/bin", "LR": "1", "OTHER": "2", "HF_TOKEN": "x", "DB": "pg://u:p@h", "HOME": "/h"}

    def passed(export: str) -> list[str]:
        env = translated(export, body="echo $LR ${DB} $HOME", **shell).keys["env"]
        return [each for each in env if not each.startswith("SLURM_")]

    assert passed("") == ["LR", "PATH"]
    assert passed("--export=NONE") == []
    assert passed("--export=OTHER,UNSET,A=b") == ["OTHER", "A=b"]
    assert passed("--export=ALL,LR=2") == ["OTHER", "PATH", "LR=2"]


def test_a_dependency_notes_that_the_jobs_share_no_files() -> None:
    assert "does not see the files" in translated("-d afterok:prepare").notes[0]
    assert "does not see the files" not in "".join(translated("-d afterok:prepare; -D /shared").notes)


def test_a_sites_own_directive_can_be_ignored() -> None:
    assert translated("--flavour large -G 1", "--ignore flavour").keys["gpus"] == "1"


def test_the_defaults_of_steps_reach_the_runner() -> None:
    env = translated("-m cyclic --gpu-bind=single:1").keys["env"]
    assert {"SLURM_DISTRIBUTION=cyclic", "GL_SBATCH_GPU_BIND=single:1"} <= set(env)


def test_uneven_tasks_keep_their_total() -> None:
    assert {"SLURM_NTASKS=3", "SLURM_NTASKS_PER_NODE=2"} <= set(translated("-N2 -n3").keys["env"])


# Each model as its driver reports it, with the types that select it.
TYPES_OF_MODEL = {
    "NVIDIA A10": "a10",
    "NVIDIA A10G": "a10g",
    "A100": "a100 nvidia_a100",
    "NVIDIA A100-SXM4-40GB": "a100 nvidia_a100 a100_40gb",
    "NVIDIA A100-SXM4-80GB": "a100 nvidia_a100 a100_80 a100-80g A100-SXM4-80GB",
    "NVIDIA A100 80GB PCIe": "a100 nvidia_a100 a100_80 a100-80g",
    "NVIDIA A40": "a40",
    "NVIDIA RTX A4000": "a4000 rtxa4000",
    "NVIDIA RTX A6000": "a6000 rtx_a6000",
    "Quadro RTX 6000": "rtx6000",
    "NVIDIA RTX 6000 Ada Generation": "rtx6000 rtx6000ada",
    "NVIDIA L4": "l4",
    "NVIDIA L40": "l40",
    "NVIDIA L40S": "l40s",
    "NVIDIA H20": "h20",
    "NVIDIA H200": "h200",
    "NVIDIA GH200 480GB": "gh200",
    "NVIDIA H100 80GB HBM3": "h100",
    "NVIDIA H100 80GB HBM3 MIG 1g.10gb": "h100 1g.10gb",
    "Tesla T4": "t4",
    "NVIDIA RTX A400": "a400",
    "Tesla V100-SXM2-32GB": "v100 v100-32 tesla_v100",
    "NVIDIA GeForce RTX 2080 Ti": "2080ti rtx_2080_ti geforce_rtx_2080_ti",
    "NVIDIA GeForce RTX 3090": "3090 rtx3090",
    "AMD Instinct MI210": "mi210",
    "AMD Instinct MI300X": "mi300x",
}


@pytest.mark.parametrize("name", sorted({name for names in TYPES_OF_MODEL.values() for name in names.split()}))
def test_a_gpu_type_matches_whole_names(name: str) -> None:
    patterns = translated(f"--gres=gpu:{name}:1").keys["gpu_model"]
    matched = [model for model in TYPES_OF_MODEL if any(fnmatchcase(model.casefold(), each) for each in patterns)]
    assert matched == [model for model, names in TYPES_OF_MODEL.items() if name in names.split()]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("now+90", "2030-03-10T14:01:30"),
        ("now+1hour", "2030-03-10T15:00"),
        ("16:00", "2030-03-10T16:00"),
        ("9:30:15", "2030-03-11T09:30:15"),
        ("8pm", "2030-03-10T20:00"),
        ("midnight", "2030-03-11T00:00"),
        ("teatime", "2030-03-10T16:00"),
        ("tomorrow", "2030-03-11T00:00"),
        ("01/20", "2031-01-20T00:00"),
        ("040130", "2030-04-01T00:00"),
        ("2030-04-01T12:34", "2030-04-01T12:34"),
        ("2010-01-20", None),
        ("now", None),
    ],
)
def test_begin_takes_slurms_local_times(value: str, expected: str | None) -> None:
    assert NOW.isoformat() == "2030-03-10T14:00:00"
    start = translated(f"--begin={value}").keys.get("begin")
    assert (start and datetime.fromisoformat(start)) == (expected and datetime.fromisoformat(expected).astimezone())


CLUSTER = Cluster(
    [
        Node("a1", {"rack": "r1", "ib": "true"}, 32, ["NVIDIA A100-SXM4-80GB"] * 4),
        Node("a2", {"rack": "r2", "features": "ib,nvlink"}, 32, ["NVIDIA A100-SXM4-80GB"] * 4),
        Node("h1", {"rack": "r2", "ib": "false"}, 64, ["NVIDIA H100 80GB HBM3"] * 4),
        Node("c1", {}, 8, []),
    ],
)


@pytest.mark.parametrize(
    ("directives", "expected"),
    [
        ("-C ib", {"on_nodes": ["a1", "a2"]}),
        ("-C 'ib&r2'", {"on_nodes": ["a2"]}),
        ("-C 'h100|(a100&nvlink)'", {"on_nodes": ["a2", "h1"]}),
        ("-C '[r1|r2]' -N2", {"on_nodes": ["a2", "h1"]}),
        ("-C a100-80gb -G a100:1", {"gpu_model": ["NVIDIA A100-SXM4-80GB"]}),
        ("-C gpu -G1", {"on_nodes": None}),
        ("-x a1,elsewhere", {"exclude_node": ["a1"]}),
        ("-x elsewhere", {"exclude_node": None}),
        ("-G4", {"nodes": None, "gpus": "4"}),
        ("-G8", {"nodes": 2, "gpus": "4"}),
        ("-G a100:12", {"nodes": None, "gpus": "12"}),
        ("-G8 -n1", {"nodes": None, "gpus": "8"}),
        ("-N1-3 -G12", {"nodes": 3, "gpus": "4"}),
        ("-n8 --gpus-per-task=1", {"nodes": 2, "gpus": "4", "cpus": "4"}),
        ("-n96", {"nodes": 3, "cpus": "32"}),
    ],
)
def test_options_are_fitted_to_the_clusters_nodes(directives: str, expected: dict[str, Any]) -> None:
    keys = translated(directives, cluster=CLUSTER).keys
    assert {key: keys.get(key) for key in expected} == expected


def test_a_constraint_of_gpu_types_selects_models_and_not_nodes() -> None:
    keys = translated("-C 'a100|h100' -G1", cluster=CLUSTER).keys
    assert {"a100", "h100"} <= set(keys["gpu_model"])
    assert "on_nodes" not in keys


@pytest.mark.parametrize(
    "directives", ["-C gpu80", "-C v100 -G1", "-C h100 -G a100:1", "-C r1 -N2", "-w gpu[1-2]", "-x a[1-2],h1,c1"]
)
def test_nodes_that_the_cluster_lacks_are_refused_at_once(directives: str) -> None:
    with pytest.raises(InvalidRequest, match="line 2: "):
        translated(directives, cluster=CLUSTER)
