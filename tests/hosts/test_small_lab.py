"""One to three workstations recover by themselves, and until then doctor names the cause."""

import pytest

from tests.hosts.hosts import stays_so
from tests.hosts.lab import DAY, lab_of
from tests.integration.daemon import wait_for

pytestmark = [pytest.mark.root, pytest.mark.production_timing]


def wait_for_voter(lab, node):
    lab.wait_for(lambda: node.call("GET", "/v1/cluster")["voters"] == [node.name] and node.accepts_jobs())


def test_a_host_that_boots_alone_serves_but_only_within_a_day_and_runs_no_batch(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        lab.serve(second)
        (tmp_path / "runs").touch()
        marks = ["sh", "-c", f"echo >> {tmp_path}/runs; exec sleep 600"]
        first.batch(marks, node="n2", preemptible=True)
        first.submit(marks, node="n2", port=False, stop_after_seconds=30)
        wait_for(lambda: (tmp_path / "runs").read_text() == "\n\n")
        wait_for(lambda: '"n1"' in (second.data_dir / "peers.json").read_text())
        first.cut_power()
        second.cut_power()
        second.boot()
        lab.wait_for(lambda: second.serves("web-n2"))

        second.cut_power()
        second.set_clock(2 * DAY)
        assert "n1" in second.boot().errors()
        assert stays_so(lambda: not second.runs_on_host(), 1)
        second.follow_hint("node start-services")
        lab.wait_for(second.runs_on_host)
        assert (tmp_path / "runs").read_text() == "\n\n"


def test_the_only_vote_moves_at_a_shutdown_or_a_stop_after_a_drain_and_returns(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        first.shut_down()
        wait_for_voter(lab, second)
        second.shut_down()
        assert second.log_events("voter.not_handed_over")
        first.boot()
        second.boot()
        wait_for_voter(lab, first)
        first.call("POST", "/v1/nodes/n1/drain", {})
        second.shut_down()
        first.call("POST", "/v1/nodes/n1/uncordon", {})
        second.boot()
        lab.wait_until_well()
        first.call("POST", "/v1/nodes/n1/drain", {})
        (first.home / "systemctl").write_text("#!/bin/sh\necho running\n")
        first.shut_down()
        wait_for_voter(lab, second)


def test_a_stalled_disk_heals_and_a_moved_data_directory_starts(tmp_path):
    with lab_of(tmp_path, 1) as lab:
        node = lab.start()[1]
        (node.home / "stalled").touch()
        assert not node.accepts_jobs()
        wait_for(lambda: "has not responded" in node.errors())
        (node.home / "stalled").unlink()
        lab.wait_until_well()
        node.shut_down()
        node.move_data_dir()
        node.boot()
        lab.wait_until_well()


def test_a_boot_in_the_next_year_heals_and_revives_no_token(tmp_path):
    with lab_of(tmp_path, 3) as lab:
        late = lab.nodes.pop()
        first, second = lab.start().nodes
        token = first.new_token()
        first.cut_power()
        first.set_clock(400 * DAY)
        assert first.boot().accepts_jobs()
        wait_for(lambda: "clock" in second.errors(), what=second.errors)
        first.set_clock(0)
        lab.wait_until_well()
        late.up(*late.join_words(first.address, token))
        assert (late.wait_until_ended() != 0, "token" in late.log_tail()) == (True, True)


def test_a_host_without_a_log_returns_with_an_expired_certificate_unless_it_was_removed(tmp_path):
    with lab_of(tmp_path, 3) as lab:
        first, absent, removed = lab.nodes
        absent.options = removed.options = ("--voter", "no")
        lab.start()
        removed.cut_power()
        absent.cut_power()
        wait_for(lambda: first.cli("node", "remove", "n3", "--yes").returncode == 0)
        first.cut_power()
        for each in lab.nodes:
            each.set_clock(400 * DAY)
            each.boot()
        lab.wait_for(absent.accepts_jobs)
        wait_for(lambda: "removed" in removed.errors(), what=removed.errors)
        assert not removed.log_events("certificate.renewed")


@pytest.mark.parametrize("hosts", [1, pytest.param(2, marks=pytest.mark.full)])
def test_a_new_address_needs_no_command(tmp_path, hosts):
    with lab_of(tmp_path, hosts) as lab:
        moved = lab[hosts]
        moved.options = ("--abandon-state",)  # which must not happen a second time
        lab.start().serve(moved)
        moved.renew_lease()
        lab.wait_for(lambda: len(moved.log_events("daemon.ready")) == 2)
        assert lab[1].wait_ready(f"web-{moved.name}")
        lab.wait_until_well()


@pytest.mark.full
def test_a_configured_voter_keeps_its_vote_and_doctor_leads_out_if_it_never_returns(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        lab[1].options = ("--voter", "yes")
        lab.start()[1].shut_down()
        assert not lab[2].accepts_jobs()
        lab[2].follow_hint("cluster recover", "--yes")
        lab.wait_for(lab[2].accepts_jobs)


@pytest.mark.full
def test_usage_survives_a_restart_after_the_clock_was_corrected(tmp_path):
    with lab_of(tmp_path, 1) as lab:
        node = lab[1]
        node.set_clock(DAY // 3)
        lab.start()
        job = node.batch(["sleep", "600"], gpus=1)
        wait_for(node.runs_on_host)
        node.set_clock(0)
        wait_for(lambda: "is set back" in node.cli("events").stdout)
        node.kill9()
        node.up()
        node.wait_until_ready()
        assert job in node.cli("usage").stdout


@pytest.mark.full
def test_a_bundle_is_accepted_while_the_other_host_is_off_and_is_copied_at_its_return(tmp_path):
    code = tmp_path / "code"
    code.mkdir()
    (code / "run.sh").write_text("sleep 600")
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        first.shut_down()
        done = second.cli("submit", "--detach", "--node", "n2", "--bundle", str(code), "--", "sh", "run.sh")
        assert done.returncode == 0, done.stderr
        first.boot()

        def chunks(node):
            return {each.name for each in (node.data_dir / "chunks").rglob("*")}

        wait_for(lambda: chunks(first) == chunks(second))


def test_a_host_with_wifi_waits_for_its_cable_also_at_a_boot(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        node = lab.start()[2]
        lab.serve(node)
        service = node.runs_on_host()
        node.host.run("ip", "link", "add", "wlan0", "up", "type", "veth", "peer", "name", "air")
        node.host.run("ip", "address", "add", "192.168.77.2/24", "dev", "wlan0")
        node.host.run("ip", "address", "flush", "dev", "eth0")
        node.host.run("ip", "route", "replace", "default", "dev", "wlan0")
        wait_for(lambda: node.log_events("address.lost"))
        assert stays_so(lambda: not node.log_events("address.changed"), 2)
        assert node.runs_on_host() == service

        node.cut_power()
        node.boot()
        wait_for(lambda: "--advertise" in " ".join(node.warnings()))
        node.renew_lease()
        lab.wait_for(lambda: len(node.log_events("daemon.ready")) == 3)
        lab.wait_until_well()
