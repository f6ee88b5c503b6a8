"""Show the XML report of what a host's GPU drivers have answered."""

from gpulayer.core.diagnosis.host_recording import Answers, report_of
from tests.core.case_texts import check_cases


def report(*lines, status=0):
    return report_of(Answers(lines, status), {"version": "1.0"}).splitlines()


def process(gpu, pid, type):
    return {"place": [gpu], "pid": pid, "process": {"pid": pid, "type": type}}


def test_a_report_has_the_layout_of_nvidia_smi(snapshot):
    check_cases(
        snapshot,
        {
            "fields": report(
                {"place": [], "fields": {"driver": "580"}},
                {"place": [0], "fields": {"memory/total": 8, "memory/used": 1}},
                {"place": [1], "fields": {"name": "A\x01"}},
            ),
            "MIG": report({"place": [0, 0]}, {"place": [0, 1], "fields": {"index": 1}}),
            "error": report({"place": [0], "function": "getName", "error": 15, "text": "lost\0"}),
            "processes": report(process(0, 7, "C"), process(0, 7, "G"), process(0, 8, "G"), process(1, 7, "C")),
            "topology": report({"place": [], "topology": ["0/name\tgfx\x02", "1/name\tcpu"]}),
            "hang": report({"place": []}, {"place": [0], "calling": "getName"}, status=None),
            "crash before any answer": report(status=-11),
        },
    )


def test_a_long_text_is_cut():
    assert f"  <name>{'x' * 500}</name>" in report({"place": [], "fields": {"name": "x" * 501}})
