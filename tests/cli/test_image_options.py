"""Test --image against a daemon without a container engine."""


def test_a_service_with_an_image_waits_for_an_engine_and_can_become_a_process(daemon):
    def spec():
        found = daemon.cli_json("job", "history", "app")[0]["specification"]
        return found["image"], found["command"]

    assert "no_container_engine" in daemon.cli("resources", "list", "--fits", "--image", "app").stdout
    daemon.cli("submit", "--service", "--detach", "--image", "example.org/app:1", "--", "--model", "x")
    assert daemon.cli_json("job", "status", "app")["reason"]["code"] == "never_fits"
    daemon.cli("job", "update", "app", "--detach", "--unset", "command")
    assert spec() == ("example.org/app:1", [])
    assert daemon.cli("job", "update", "app", "--detach", "--unset", "image").returncode == 2
    daemon.cli("job", "update", "app", "--detach", "--unset", "image", "--", "sleep", "600")
    assert spec() == (None, ["sleep", "600"])
