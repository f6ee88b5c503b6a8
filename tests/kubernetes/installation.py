"""Install gpulayer on a real Kubernetes, from its image and its manifests."""

import json
import os
import secrets

import pytest

from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import wait_for
from tests.kubernetes.cluster import PACKAGES, Kubernetes, missing
from tests.platforms.tools import REPOSITORY, conda_environment

MANIFESTS = REPOSITORY / "deploy/kubernetes"
SECONDS_MAX = 180
PODS = ["gpulayer-0", "gpulayer-1", "gpulayer-2"]
SECRET = secrets.token_hex(32)
OVERLAY = """
namespace: gpulayer
resources: [{manifests}]
images: [{{name: gpulayer, newName: localhost/gpulayer, newTag: {tag}}}]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {{name: gpulayer}}
      spec:
        template:
          spec:
            containers:
              - name: gpulayer
                resources: {{requests: {{cpu: 100m, memory: 100Mi}}, limits: {{memory: 2Gi}}}}
                env:
                  - {{name: POD, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}
                  - {{name: FAKE_NVML_STATE, value: /gpus/$(POD)}}
                volumeMounts: [{{name: gpus, mountPath: /gpus}}]
            volumes: [{{name: gpus, configMap: {{name: gpus}}}}]
"""


class Installation:
    """gpulayer on Kubernetes, operated with the commands of docs/operate/kubernetes.md."""

    def __init__(self, kubernetes):
        self.kubernetes, self.kubectl = kubernetes, kubernetes.kubectl
        self.gpus = {}

    def install(self, tag):
        (self.kubernetes.directory / "overlay").mkdir()
        self.kubectl("create", "namespace", "gpulayer")
        self.kubectl("label", "namespace", "gpulayer", "pod-security.kubernetes.io/enforce=restricted")
        self.assign_gpus(*PODS, "gpulayer-3")
        self.kubectl("create", "secret", "generic", "gpulayer-join", "--from-file=secret=/dev/stdin", input=SECRET)
        self.apply_overlay(tag)
        self.wait_for_cluster()
        return self

    def apply_overlay(self, tag):
        overlay = self.kubernetes.directory / "overlay"
        text = OVERLAY.format(manifests=os.path.relpath(MANIFESTS, overlay), tag=tag)
        (overlay / "kustomization.yaml").write_text(text)
        self.kubectl("apply", "-k", overlay)

    def assign_gpus(self, *pods):
        """Give a new GPU to the next pod of each name, as a device plugin may."""
        for pod in pods:
            self.gpus[pod] = FakeNvml(self.kubernetes.directory / "gpus" / secrets.token_hex(4), gpus=1)
        data = {pod: fake.state.read_text() for pod, fake in self.gpus.items()}
        self.kubernetes.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "gpus"}, "data": data})

    def exec(self, pod, *command, check=True):
        return self.kubectl("exec", pod, "--", *command, check=check)

    def query(self, pod, *arguments):
        """Return the JSON output of a command, or None if the pod or the command fails."""
        return json.loads(self.exec(pod, "gpulayer", *arguments, "--json", check=False) or "null")

    def wait_for(self, predicate):
        return wait_for(predicate, SECONDS_MAX, what=self.describe)

    def describe(self):
        commands = ["get pods -o wide", "get events", "logs --prefix --tail=30 -l app.kubernetes.io/name=gpulayer"]
        return "\n".join(self.kubectl(*command.split(), check=False) for command in commands)

    def wait_for_cluster(self, pods=PODS):
        """Wait until the pods are ready and all see each other at their current addresses. Return the nodes' ids."""

        def members():
            found = {each["metadata"]["name"]: each["status"] for each in self.kubernetes.get("pods")["items"]}
            ready = {
                status["podIP"]: name
                for name, status in found.items()
                if any(each["type"] == "Ready" and each["status"] == "True" for each in status.get("conditions", ()))
            }
            if sorted(ready.values()) != pods:
                return None
            for pod in pods:
                nodes = self.query(pod, "node", "list") or ()
                alive = {node["address"]: node["id"] for node in nodes if node["state"] == "alive"}
                if alive.keys() != ready.keys():
                    return None
            return {name: alive[address] for address, name in ready.items()}

        return self.wait_for(members)

    def addresses(self):
        return {each["metadata"]["name"]: each["status"]["podIP"] for each in self.kubernetes.get("pods")["items"]}

    def wait_for_service(self, client):
        """Wait until the pod gets a response through the gateway's Service. Return the replica's node and GPU."""
        fetch = ("timeout", "5", "wget", "-q", "-O-", "http://gpulayer-gateway:7452/s/web/")
        return self.wait_for(lambda: self.exec(client, *fetch, check=False).split())


@pytest.fixture(scope="module")
def kubernetes(executable, tmp_path_factory):
    if reason := missing():
        pytest.skip(reason)
    kubernetes = Kubernetes(tmp_path_factory.mktemp("k8s"), conda_environment(*PACKAGES) / "bin")
    try:
        kubernetes.start()
        kubernetes.build_base()
        kubernetes.build_image(executable, "test")
        kubernetes.wait_until_ready()
        kubernetes.add_gpus(4)
        kubernetes.add_volumes(5)
        yield kubernetes
    finally:
        kubernetes.close()
