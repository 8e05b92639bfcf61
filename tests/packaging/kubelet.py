"""A stand-in for the kubelet, which runs the pods of a real API server in Podman.

It supports only the fields that kvd's manifests use. Network aliases replace the cluster's DNS.
"""

import base64
import json
import re
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

from iam import inject_identity
from sandbox import run

API_SERVER = "https://127.0.0.1:6443"
TOKEN = "test"
# The API server's certificate is self-signed, and Kubernetes does not verify probe targets either.
UNVERIFIED = ssl._create_unverified_context()


def call(path, method="GET", body=None):
    kind = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{kind}"}
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"{API_SERVER}/api/v1/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, context=UNVERIFIED, timeout=30) as response:
        return json.load(response)


def read_secret(pod, name):
    data = call(f"namespaces/{pod['metadata']['namespace']}/secrets/{name}")["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)


def resolve_env(pod, container):
    env = {}
    for source in container.get("envFrom", []):
        env |= read_secret(pod, source["secretRef"]["name"])
    for entry in container["env"]:
        if "value" in entry:
            env[entry["name"]] = expand(entry["value"], env)
        else:
            field = entry["valueFrom"]["fieldRef"]["fieldPath"]
            env[entry["name"]] = pod["metadata"][field.removeprefix("metadata.")]
    return env


def prepare_volume(pod, volume):
    """Creates a volume's directory, which belongs to root and to the pod's fsGroup."""
    owner = pod["metadata"]
    if claim := volume.get("persistentVolumeClaim"):
        path = f"namespaces/{owner['namespace']}/persistentvolumeclaims/{claim['claimName']}"
        owner = call(path)["metadata"]
    directory = Path("volumes", owner["uid"], volume["name"]).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    projected = volume.get("projected", {"sources": []})
    for source in (source["secret"] for source in projected["sources"] if "secret" in source):
        secret = read_secret(pod, source["name"])
        for item in source["items"]:
            (directory / item["path"]).write_text(secret[item["key"]])
            (directory / item["path"]).chmod(projected["defaultMode"])
    run("chgrp", "-R", pod["spec"]["securityContext"].get("fsGroup", 0), directory)
    directory.chmod(0o2770)
    return directory


def start_container(pod, name):
    spec, namespace = pod["spec"], pod["metadata"]["namespace"]
    [container] = spec["containers"]
    env = resolve_env(pod, container)
    flags = [f"--env={key}={value}" for key, value in env.items()]
    # Podman's DNS server reloads when a container starts or stops, and can then drop a query. The
    # resolver must repeat it before kvctl's connect timeout.
    flags += ["--dns-option=timeout:1", "--dns-option=attempts:5"]
    account = call(f"namespaces/{namespace}/serviceaccounts/{spec['serviceAccountName']}")
    flags += inject_identity(account["metadata"])
    volumes = {volume["name"]: volume for volume in spec.get("volumes", [])}
    for mount in container.get("volumeMounts", []):
        flags += ["-v", f"{prepare_volume(pod, volumes[mount['name']])}:{mount['mountPath']}"]
    if group := spec["securityContext"].get("fsGroup"):
        flags += [f"--user={spec['securityContext']['runAsUser']}", f"--group-add={group}"]
    if container.get("securityContext", {}).get("readOnlyRootFilesystem"):
        flags += ["--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL"]
    if "subdomain" in spec:
        host = f"{spec['hostname']}.{spec['subdomain']}"
        aliases = [host, f"{host}.{namespace}.svc", f"kvd-clients.{namespace}.svc"]
        flags += [f"--network-alias={alias}" for alias in aliases]
    if "command" in container:
        flags += ["--entrypoint", json.dumps(container["command"])]
    arguments = [expand(word, env) for word in container.get("args", [])]
    # The locally built image stands in for every tag and registry.
    run("podman", "run", "--replace", "-d", "--name", name, "--net=pods", *flags, "kvd", *arguments)


def inspect(name):
    return json.loads(subprocess.check_output(["podman", "container", "inspect", name]))[0]


def find_address(container):
    """Returns the IP address of a container, in the form that a URL needs."""
    network = container["NetworkSettings"]["Networks"]["pods"]
    return network["IPAddress"] or f"[{network['GlobalIPv6Address']}]"


def passes(container, probe, address):
    if probe not in container:
        return True
    target = container[probe]["httpGet"]
    [port] = (port for port in container["ports"] if port["name"] == target["port"])
    url = f"{target['scheme'].lower()}://{address}:{port['containerPort']}{target['path']}"
    try:
        urllib.request.urlopen(url, context=UNVERIFIED, timeout=1).close()
    except OSError:
        return False
    return True


class Kubelet(threading.Thread):
    def __init__(self):
        super().__init__(daemon=True)
        self.stopping = threading.Event()
        self.started = set()
        self.passing_since = {}

    def stop(self):
        self.stopping.set()
        self.join()

    def run(self):
        while not self.stopping.wait(1):
            for pod in call("pods")["items"]:
                try:
                    self.reconcile(pod)
                except urllib.error.HTTPError as error:
                    assert error.code in (404, 409), error  # the pod was deleted or replaced

    def meets_success_threshold(self, uid, probe, is_passing):
        """Returns whether a probe has passed for as long as its consecutive successes take."""
        if not is_passing:
            self.passing_since.pop(uid, None)
            return False
        now = time.monotonic()
        seconds = (probe["successThreshold"] - 1) * probe["periodSeconds"] if probe else 0
        return now - self.passing_since.setdefault(uid, now) >= seconds

    def reconcile(self, pod):
        metadata, spec = pod["metadata"], pod["spec"]
        path = f"namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        name = f"{metadata['namespace']}-{metadata['name']}"
        if "deletionTimestamp" in metadata:
            run("podman", "rm", "--force", "--time", spec["terminationGracePeriodSeconds"], name)
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            call(path, "DELETE", options)
            return
        if "nodeName" not in spec or pod["status"]["phase"] in ("Succeeded", "Failed"):
            return
        if metadata["uid"] not in self.started:
            start_container(pod, name)
            self.started.add(metadata["uid"])
        found = inspect(name)
        phase = "Running"
        if not found["State"]["Running"]:
            phase = "Failed" if found["State"]["ExitCode"] else "Succeeded"
            if spec["restartPolicy"] == "Always" or (spec["restartPolicy"], phase) == (
                "OnFailure",
                "Failed",
            ):
                run("podman", "start", name)
                phase = "Running"
        [container] = spec["containers"]
        address = find_address(found)
        is_started = found["State"]["Running"] and passes(container, "startupProbe", address)
        is_passing = is_started and passes(container, "readinessProbe", address)
        probe = container.get("readinessProbe")
        is_ready = self.meets_success_threshold(metadata["uid"], probe, is_passing)
        old = pod["status"].get("containerStatuses", [{}])[0]
        if (pod["status"]["phase"], old.get("started"), old.get("ready")) == (
            phase,
            is_started,
            is_ready,
        ):
            return
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [
                {"name": container["name"], "started": is_started, "ready": is_ready}
            ],
        }
        call(f"{path}/status", "PATCH", {"metadata": {"uid": metadata["uid"]}, "status": status})
