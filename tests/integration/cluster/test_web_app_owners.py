"""Which owners' web apps may share a browser's origin."""

from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import SERVER, gateway_port


def test_the_apps_from_the_socket_and_from_a_laptops_token_are_not_kept_apart(daemon):
    token = daemon.call("POST", "/v1/tokens", {"role": "submit", "label": "laptop"})["token"]
    laptop = {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token}
    done = daemon.cli("submit", "--service", "--name", "notebook", "--expose", "--", *SERVER, env=laptop)
    assert done.returncode == 0, done.stderr
    daemon.wait_ready(daemon.submit(SERVER, name="demo", expose=True, public=True))
    assert daemon.job("notebook")["owner"] != daemon.job("demo")["owner"]

    port = gateway_port(daemon)
    wait_for(lambda: request(port, "GET", "/s/demo/").status == 200)
    assert "Content-Security-Policy" not in request(port, "GET", "/s/demo/").headers
