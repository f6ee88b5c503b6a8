"""Test the choice of devices for one replica on one node, and the refusals."""

from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.core.placement.explaining.refusal import Refusal, code_of, is_permanent
from gpulayer.core.placement.explaining.refusal_text import explain
from gpulayer.core.placement.fitting.fit import Choice, Free, fit
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import Requirements
from gpulayer.model.nodes.node import Accelerator, Block, Capabilities, Node
from gpulayer.model.units import parse_size
from tests.core.cluster.states import GIB, capabilities, gpu
from tests.wording import pin


def node(*gpus: Accelerator, **more: Any) -> Node:
    return named(capabilities(*gpus, **more))


def named(has: Capabilities) -> Node:
    return Node(id=NodeId("n-n1"), name="n1", capabilities=has, advertise="127.0.0.1", admitted_at_utc=0.0)


def all_free(on: Node, **used_milli: int) -> Free:
    has = on.capabilities
    return Free(
        gpu_milli={
            device.uuid: 1000 - device.foreign_milli - used_milli.get(device.uuid, 0) for device in has.accelerators
        },
        cpus_milli=has.cpus_milli,
        memory_mib=has.memory_mib,
        disk_mib=has.disk_usable_mib,
    )


def needs(gpus: float = 0, **more: Any) -> Requirements:
    return Requirements(gpus_milli=round(gpus * 1000), **more)


def chosen(wanted: Requirements, on: Node, **used_milli: int) -> list[tuple[str, int]]:
    found = fit(wanted, on, all_free(on, **used_milli))
    assert isinstance(found, Choice), explain(found)
    return [(share.uuid, share.milli) for share in found.devices]


def refused(wanted: Requirements, on: Node, free: Free | None = None, **used_milli: int) -> Refusal:
    found = fit(wanted, on, free or all_free(on, **used_milli))
    assert not isinstance(found, Choice)
    return found


def test_a_whole_gpu_is_the_smallest_that_does_then_the_first_by_uuid() -> None:
    on = node(gpu("b", gib=80), gpu("a", gib=80), gpu("c", gib=24, model="L4"))
    assert chosen(needs(1), on) == [("c", 1000)]
    assert chosen(needs(1, gpu_memory_mib=40 * GIB), on) == [("a", 1000)]


def test_several_gpus_are_of_one_model_where_one_has_enough() -> None:
    on = node(gpu("a", gib=24, model="L4"), gpu("b"), gpu("c"))
    assert chosen(needs(2), on) == [("b", 1000), ("c", 1000)]
    assert chosen(needs(3), on) == [("a", 1000), ("b", 1000), ("c", 1000)]


def test_gpus_of_one_replica_are_those_that_are_connected_best() -> None:
    """Two pairs with an NVLink each, and one GPU of each pair on either NUMA node."""
    linked = {"a": ("c",), "b": ("d",), "c": ("a",), "d": ("b",)}
    numa = {"a": 0, "b": 0, "c": 1, "d": 1}
    with_links = node(*(replace(gpu(u), nvlink_peers=linked[u], numa_node=numa[u]) for u in "abcd"))
    assert chosen(needs(2), with_links) == [("a", 1000), ("c", 1000)]
    assert chosen(needs(2), with_links, a=1000) == [("b", 1000), ("d", 1000)]
    without = node(*(replace(gpu(u), numa_node=numa[u]) for u in "abcd"))
    assert chosen(needs(2), without, a=1000) == [("c", 1000), ("d", 1000)]


def test_several_gpus_are_never_of_two_kinds() -> None:
    on = node(gpu("a"), gpu("b", kind="rocm", model="MI300"))
    pin(explain(refused(needs(2), on)))


def test_a_share_fills_the_fullest_gpu_that_has_room() -> None:
    on = node(gpu("a"), gpu("b"), gpu("c"))
    assert chosen(needs(0.5), on, b=250, c=750) == [("b", 500)]


def test_a_shared_gpu_is_never_given_whole_and_a_whole_one_never_shared() -> None:
    on = node(gpu("a"))
    assert explain(refused(needs(1), on, a=250)) == "0 of 1 GPU free on n1"
    assert explain(refused(needs(0.5), on, a=1000)) == "0 of 1 GPU free on n1, 0.5 needed"
    assert explain(refused(needs(0.5), on, a=750)) == "at most 0.25 of one GPU free on n1, 0.5 needed"


def test_gpu_memory_of_a_share_is_that_share_of_it() -> None:
    on = node(gpu("a", gib=80))
    assert chosen(needs(0.5, gpu_memory_mib=40 * GIB), on) == [("a", 500)]
    text = explain(refused(needs(0.5, gpu_memory_mib=41 * GIB), on))
    pin(text)


def test_models_are_patterns_in_any_case_and_one_of_them_must_match() -> None:
    on = node(gpu("a", model="NVIDIA A100-SXM4-80GB"))
    assert chosen(needs(1, gpu_models=("*h100*", "*a100*")), on) == [("a", 1000)]
    text = explain(refused(needs(1, gpu_models=("*H100*", "L4")), on))
    pin(text)


@pytest.mark.parametrize(
    ("wanted", "code"),
    [
        (needs(1, accelerator="rocm"), "wrong_accelerator_kind"),
        (needs(1, vendor="amd"), "wrong_vendor"),
        (needs(1, gpu_memory_mib=100 * GIB), "too_little_gpu_memory"),
        (needs(4), "not_enough_gpus_free"),
        (needs(cpus_milli=17_000), "too_few_cpus"),
        (needs(memory_mib=65 * GIB), "too_little_memory"),
        (needs(disk_mib=101 * GIB), "too_little_disk"),
        (needs(volumes=("models",)), "missing_volume"),
        (needs(labels=(("zone", "east"),)), "missing_label"),
        (needs(labels=(("disk", "ssd"),)), "missing_label"),
    ],
    ids=["kind", "vendor", "gpu-memory", "gpus", "cpus", "memory", "disk", "volume", "other-label", "no-label"],
)
def test_what_the_node_will_never_have_is_refused_for_good(wanted: Requirements, code: str) -> None:
    found = refused(wanted, node(gpu("a"), gpu("b"), zone="west", disk_gib=100, volumes=("data",)))
    assert (code_of(found), is_permanent(found)) == (code, True)
    pin(explain(found))


def with_drivers() -> Node:
    """Return a node with an NVIDIA A100, an NVIDIA H100 and an AMD GPU."""
    devices = [
        replace(gpu("a"), compute_capability="8.0"),
        replace(gpu("h", model="H100"), compute_capability="9.0"),
        gpu("m", kind="rocm", model="MI300X"),
    ]
    drivers = (("amdgpu", "6.8.5"), ("cuda", "12.4"), ("nvidia", "550.54.14"), ("rocm", "6.2.0-66"))
    return named(replace(capabilities(*devices), drivers=drivers))


@pytest.mark.parametrize(
    ("wanted", "uuid"),
    [
        ({"compute_capability": ">=8.9"}, "h"),
        ({"compute_capability": ">=8,<9"}, "a"),
        ({"cuda": ">=12"}, "a"),
        ({"rocm": ">=6.2,<7"}, "m"),
        ({"driver": ">=6,<7"}, "m"),
        ({"driver": ">=550"}, "a"),
    ],
)
def test_versions_say_which_gpu(wanted: dict[str, str], uuid: str) -> None:
    assert chosen(needs(1, **wanted), with_drivers()) == [(uuid, 1000)]


@pytest.mark.parametrize(
    "wanted",
    [{"compute_capability": ">=10"}, {"cuda": ">=12.6"}, {"driver": ">=560"}, {"rocm": ">=6", "vendor": "nvidia"}],
    ids=["compute-capability", "cuda", "driver", "rocm"],
)
def test_a_version_that_is_not_there_is_said_beside_those_that_are(wanted: dict[str, str]) -> None:
    found = refused(needs(1, **wanted), with_drivers())
    assert (code_of(found), is_permanent(found)) == ("wrong_version", True)
    pin(explain(found))


def test_a_driver_that_does_not_answer_has_no_wrong_version() -> None:
    """Otherwise a job would be reported as never fitting while the driver is down."""
    found = refused(needs(1, cuda=">=12"), node(gpu("a", unhealthy="the driver hangs")))
    assert not is_permanent(found)
    assert "the driver hangs" in explain(found)


def test_a_node_without_gpus_says_so() -> None:
    """A CPU that is listed as an accelerator is no GPU."""
    found = refused(needs(1), node(gpu("cpu0", kind="cpu", model="EPYC")))
    pin(explain(found))


def test_what_is_missing_for_good_is_said_before_what_is_only_busy() -> None:
    on = node(gpu("a"))
    found = refused(needs(1, memory_mib=65 * GIB), on, a=1000)
    assert code_of(found) == "too_little_memory"


def test_an_unhealthy_gpu_is_passed_over_and_named() -> None:
    on = node(gpu("a", unhealthy="xid 79"), gpu("b"))
    assert chosen(needs(1), on) == [("b", 1000)]
    found = refused(needs(2), on)
    pin(explain(found))
    assert not is_permanent(found)


def test_a_node_that_shrank_under_its_work_still_takes_what_asks_for_nothing() -> None:
    on = node(cpus=1)
    shrunk = replace(all_free(on), cpus_milli=-3000, memory_mib=-1)
    assert isinstance(fit(needs(), on, shrunk), Choice)
    pin(explain(refused(needs(cpus_milli=500), on, shrunk)))


# --- foreign use --------------------------------------------------------------------------------------------------


def test_a_gpu_that_others_use_is_passed_over_and_named() -> None:
    on = node(gpu("a", foreign_milli=1000), gpu("b"))
    assert chosen(needs(1), on) == [("b", 1000)]
    found = refused(needs(2), on)
    assert code_of(found) == "devices_in_use"
    pin(explain(found))
    assert not is_permanent(found)


def test_what_others_leave_of_a_gpu_can_be_shared_and_is_never_given_whole() -> None:
    on = node(gpu("a", foreign_milli=300, foreign="held by another gpulayer"))
    assert chosen(needs(0.7), on) == [("a", 700)]
    assert chosen(needs(0.25), on, a=400) == [("a", 250)]
    why = "(a in use: held by another gpulayer)"
    assert explain(refused(needs(1), on)) == f"0 of 1 GPU free on n1 {why}"
    assert explain(refused(needs(0.75), on)) == f"0 of 1 GPU free on n1, 0.75 needed {why}"
    # With our own 0.5 held, it would not fit even without the foreign use.
    pin(explain(refused(needs(0.75), on, a=500)))


def test_a_share_goes_to_the_fullest_gpu_whoever_filled_it() -> None:
    on = node(gpu("a"), gpu("b", foreign_milli=600))
    assert chosen(needs(0.25), on) == [("b", 250)]
    assert chosen(needs(0.5), on) == [("a", 500)]


def test_only_those_that_would_help_are_named_as_in_use() -> None:
    on = node(gpu("a", foreign_milli=1000), gpu("b", foreign_milli=500), gpu("c", foreign_milli=1000, unhealthy="hot"))
    found = refused(needs(1), on, b=500)
    assert explain(found).endswith("(a in use: pid 7 (python of user bob) holds 20GiB; c unhealthy: hot; 1 held)")


def test_a_gpu_that_is_both_unhealthy_and_used_is_unhealthy() -> None:
    found = refused(needs(1), node(gpu("a", unhealthy="hot", foreign_milli=1000)))
    pin(explain(found))


@pytest.mark.parametrize(("number", "code"), [(1, "devices_in_use"), (4, "unhealthy_devices")])
def test_all_that_keeps_gpus_from_being_free_is_said_and_what_is_the_same_once(number: int, code: str) -> None:
    """A foreign process, a shared GPU and two lost ones must all be named."""
    first = gpu("GPU-ecdd1234-5678-90ab-cdef-1234567890ab", foreign_milli=1000, index=0)
    lost = [gpu(f"GPU-{uuid}", unhealthy="the GPU is lost", index=index) for index, uuid in ((2, "d"), (3, "c"))]
    found = refused(needs(number), node(first, gpu("GPU-b", index=1), *lost), **{"GPU-b": 500})
    assert code_of(found) == code
    assert explain(found) == (
        f"0 of 4 GPUs free on n1{'' if number == 1 else ', 4 needed'} (GPU 0 (GPU-ecdd1234) in use: "
        "pid 7 (python of user bob) holds 20GiB; 2 unhealthy: the GPU is lost; 1 held)"
    )


def test_what_others_use_is_named_beside_what_replicas_hold() -> None:
    found = refused(needs(4), node(gpu("a", foreign_milli=1000), gpu("b"), gpu("c"), gpu("d")), b=1000)
    assert explain(found).startswith("2 of 4 GPUs free on n1, 4 needed (a in use: pid 7 ")
    found = refused(needs(0.5), node(gpu("a", unhealthy="hot"), gpu("b")), b=750)
    pin(explain(found))


@pytest.mark.parametrize("gpus", [3, 0])
def test_gpus_that_the_configuration_excludes_are_not_silently_gone(gpus: int) -> None:
    on = node(*(gpu(f"g{number}") for number in range(gpus)))
    on = replace(on, capabilities=replace(on.capabilities, gpus_excluded=1))
    pin(explain(refused(needs(4), on)))


def test_a_refusal_shows_the_memory_that_a_gpu_really_has() -> None:
    """A GPU of 24320 MiB must not be shown as having the 24GiB that it lacks."""
    small = replace(gpu("a"), memory_mib=24320)
    text = explain(refused(needs(1, gpu_memory_mib=24 * GIB + 1), node(small)))  # 24GiB is a nominal size
    pin(text)
    assert chosen(needs(1, gpu_memory_mib=parse_size("23.9GiB")), node(small)) == [("a", 1000)]
    text = explain(refused(needs(1, gpu_memory_mib=24570), node(small)))
    pin(text)


# --- MIG ----------------------------------------------------------------------------------------------------------


def divided(**gib: int) -> Node:
    """Return a node that lists GPU `p` and its instances, as it does while either is still held."""
    return node(
        gpu("p", model="H100"), *(gpu(uuid, gib=size, model="1g.10gb", parent="p") for uuid, size in gib.items())
    )


def test_of_a_divided_gpu_only_the_parts_are_given_while_one_of_them_is_held() -> None:
    on = divided(i=10, j=10)
    assert chosen(needs(1), on, i=1000) == [("j", 1000)]
    assert chosen(needs(0.5), on, i=500) == [("i", 500)]
    assert explain(refused(needs(1, gpu_models=("H100",)), on, i=250)) == "0 of 1 GPU free on n1"


def test_of_a_gpu_that_is_held_no_part_is_given() -> None:
    on = divided(i=10)
    pin(explain(refused(needs(1), on, p=250)))
    assert chosen(needs(0.5), on, p=250) == [("p", 500)]


def test_a_share_that_a_divided_gpu_could_give_is_not_said_to_be_free() -> None:
    """The refusal must not claim that a whole GPU is free when half of one is needed."""
    found = refused(needs(0.5, gpu_models=("H100",)), divided(i=10), i=250)
    assert explain(found) == "0 of 1 GPU free on n1, 0.5 needed"


def test_a_divided_gpu_is_not_said_to_wait_for_others() -> None:
    on = node(gpu("p", model="H100", foreign_milli=1000), gpu("i", model="1g", parent="p"))
    found = refused(needs(1, gpu_models=("H100",)), on, i=500)
    assert explain(found) == "0 of 1 GPU free on n1"


def test_one_replica_is_never_given_a_gpu_together_with_a_part_of_it() -> None:
    on = divided(i=10)
    two = needs(2, gpu_models=("H100", "*1g.*"))
    assert explain(refused(two, on)) == "1 of 2 GPUs free on n1, 2 needed"
    assert chosen(two, divided(i=10, j=10)) == [("i", 1000), ("j", 1000)]
    with_another = node(*divided(i=90).capabilities.accelerators, gpu("q", gib=80, model="H100"))
    assert chosen(two, with_another) == [("p", 1000), ("q", 1000)]


def test_a_gpu_that_claims_to_be_a_part_of_itself_excludes_nothing_else() -> None:
    on = node(gpu("a", parent="a", model="MIG"), gpu("b", model="MIG"))
    assert chosen(needs(2, gpu_models=("MIG",)), on) == [("a", 1000), ("b", 1000)]
    assert chosen(needs(0.5), on, a=500) == [("a", 500)]


def test_a_card_within_one_percent_of_the_requested_memory_fits() -> None:
    on = node(replace(gpu("4090"), memory_mib=24564), replace(gpu("h100"), memory_mib=81559))
    assert chosen(needs(1, gpu_memory_mib=24 * GIB), on) == [("4090", 1000)]
    assert chosen(needs(1, gpu_memory_mib=80 * GIB), on) == [("h100", 1000)]
    assert chosen(needs(0.5, gpu_memory_mib=40 * GIB), on) == [("h100", 500)]
    assert code_of(refused(needs(1, gpu_memory_mib=81 * GIB), on)) == "too_little_gpu_memory"


def test_a_driver_serves_every_patch_release_of_its_cuda_version() -> None:
    on = named(replace(capabilities(gpu("a")), drivers=(("cuda", "12.4"), ("nvidia", "550.54"))))
    for wanted in (">=12.4.1", "==12.4.1", ">=12.4.1,<13"):
        assert chosen(needs(1, cuda=wanted), on) == [("a", 1000)]
    for wrong in (needs(1, cuda=">=12.5.0"), needs(1, cuda="==12.3.2"), needs(1, driver=">=550.54.15")):
        assert code_of(refused(wrong, on)) == "wrong_version"


def test_a_multi_gpu_replica_gets_mig_instances_only_if_its_model_pattern_asks_for_them() -> None:
    slices = [replace(gpu(f"MIG-{n}", gib=10, model="H100 MIG 1g.10gb"), parent="split") for n in range(7)]
    on = node(*slices, gpu("a", model="H100"), gpu("b", model="H100"))
    assert chosen(needs(1), on) == [("MIG-0", 1000)]
    assert chosen(needs(2), on) == chosen(needs(2, gpu_models=("H100*",)), on) == [("a", 1000), ("b", 1000)]
    for pattern in ("*mig*", "*1g.10gb"):
        assert chosen(needs(2, gpu_models=(pattern,)), on) == [("MIG-0", 1000), ("MIG-1", 1000)]
    for refusal in (refused(needs(8), on), refused(needs(2), node(*slices))):
        assert is_permanent(refusal)
        pin(explain(refusal))


def test_a_blocked_gpu_is_skipped_and_the_others_of_its_node_are_not() -> None:
    on = replace(node(gpu("a"), gpu("b")), blocks=(Block(gpu="a", since_utc=0.0, until_utc=60.0),))
    assert chosen(needs(1), on) == [("b", 1000)]
    assert not is_permanent(refused(needs(2), on))
