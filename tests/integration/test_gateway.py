"""Real daemons serve exposed services: keys, every node, daemon restarts, and changes under load."""

from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import SERVER, gateway_port


def test_an_exposed_service_is_served_through_a_daemon_restart(make_daemon):
    daemon = make_daemon().start()
    assert not daemon.gateway_workers()
    daemon.submit(SERVER, name="web", expose=True, public=True)
    port = gateway_port(daemon)
    assert request(port, "GET", "/s/web/x").json["path"] == "/x"
    workers = daemon.gateway_workers()
    daemon.kill9()
    assert request(port, "GET", "/s/web/x").status == 200
    daemon.start()
    assert gateway_port(daemon) == port
    assert daemon.gateway_workers() == workers
    assert daemon.cli("leave", "--stop-all").returncode == 0
    wait_for(lambda: not daemon.gateway_workers())
