"""Run `gpulayer apply` as different people."""

import json

import gpulayer as gl


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def changes(node, *arguments):
    found = json.loads(run(node, "apply", *map(str, arguments), "--json"))
    return {each["path"]: (each["action"], each["restarts"]) for each in found["changes"]}


def token_of(node, name, role="admin"):
    return node.call("POST", "/v1/tokens", {"role": role, "user": name})["token"]


def as_user(node, name):
    return gl.connect(node.url, token_of(node, name, "user"))


def options_of(node, name, role="admin"):
    """Return the options with which a command runs as this person."""
    return "--url", node.url, "--token", token_of(node, name, role)


def waiting_service(name):
    """Return the table of a service that no node can run."""
    return f'[services.{name}]\ncommand = ["sleep", "300"]\nlabels = {{ nowhere = "1" }}\n'


def live_names(node):
    return {each["name"] for each in node.client().jobs() if each["state"] != "stopping"}


def write(directory, **texts):
    """Write TOML files by their stems, and return the directory."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (directory / f"{name}.toml").write_text(text)
    return str(directory)
