"""The drill's step for the plain manifests. A second container stands in for Dapr's sidecar and its injector."""

from __future__ import annotations

import json
import secrets
import shutil
from pathlib import Path
from typing import Any

import yaml

from scripts.harness.deployments.commands import DEPLOY, confirm_refusal, run
from scripts.harness.deployments.release import SMALL, TIMEOUT, Release, kubectl

SOCKETS = "/tmp/dapr-components-sockets"
"""The folder that Dapr's injector shares between a component and the sidecar."""
SIDECAR_USER = 65532
GATEWAY_CALLS = """
import ssl, sys, urllib.request as r
url, trust = f"https://{sys.argv[1]}/v1.0/state/statestore", ssl.create_default_context(cafile="certs/ca.pem")
headers = {"dapr-api-token": sys.argv[2], "content-type": "application/json"}
r.urlopen(r.Request(url, b'[{"key": "bob", "value": 70}]', headers), timeout=5, context=trust)
assert r.urlopen(r.Request(f"{url}/bob", None, headers), timeout=5, context=trust).read() == b"70"
"""
SIDECAR_CALLS = f"""
import grpc, json, sys
from kvnode.dapr.protos import components_pb2 as p
channel = grpc.insecure_channel("unix://{SOCKETS}/kvnode.sock")
def call(method, request):
    path, instance = "/dapr.proto.components.v1.StateStore/" + method, [("x-component-instance", "statestore")]
    return channel.unary_unary(path)(request.SerializeToString(), timeout=5, metadata=instance)
call("Init", p.InitRequest(metadata=dict(properties=json.loads(sys.argv[1]))))
call("Set", p.SetRequest(key="app||eve", value=b"1"))
assert p.GetResponse.FromString(call("Get", p.GetRequest(key="app||eve"))).data == b"1"
"""


def manifests(namespace: str, image: str) -> None:
    """Run the nodes, the gateways and the Dapr component in an empty namespace."""
    shutil.copy(DEPLOY / "cluster.toml", ".")
    kubectl("create", "configmap", "kvnode", "--from-file=cluster.toml")
    run("kvnode", "certs")
    token = secrets.token_hex()
    Path("certs/api-token").write_text(f"{token}\n")
    for secret, patterns in (("certs", ["admin.*", "kvnode-*"]), ("gateway", ["api-token", "gateway*"])):
        files = (f"--from-file={file}" for pattern in ("ca.pem", *patterns) for file in Path("certs").glob(pattern))
        kubectl("create", "secret", "generic", f"kvnode-{secret}", *files)
    kubectl("apply", "--dry-run=server", f"--filename={DEPLOY}/kubernetes-backup.yaml")
    objects = _read("kubernetes.yaml", image) + _read("kubernetes-gateway.yaml", image)
    kubectl("apply", "--filename=-", stdin=yaml.safe_dump_all(objects))
    Release(namespace, image, "kvnode").settle()
    call = ("kubectl", "exec", "kvnode-0", "--", "python", "-c", GATEWAY_CALLS, "kvnode-gateway:3500")
    run(*call, token)
    confirm_refusal("the gateway serves only callers with its token", "401", *call, "wrong")
    _call_component(image)


def _call_component(image: str) -> None:
    resource, deployment = _read("kubernetes-dapr-app.yaml", image)
    pod = deployment["spec"]["template"]["spec"]
    component, sockets = pod["containers"][-1], {"name": "sockets", "mountPath": SOCKETS}
    sidecar = {
        "name": "sidecar",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "infinity"],
        "securityContext": component["securityContext"] | {"runAsUser": SIDECAR_USER, "runAsGroup": SIDECAR_USER},
        "volumeMounts": [sockets],
    }
    component["volumeMounts"].append(sockets)
    pod["volumes"].append({"name": "sockets", "emptyDir": {}})
    pod["containers"] = [component, sidecar]
    deployment["spec"]["replicas"] = 1
    kubectl("apply", "--filename=-", stdin=json.dumps(deployment))
    kubectl("rollout", "status", "deployment/app", TIMEOUT)
    settings = json.dumps({each["name"]: each["value"] for each in resource["spec"]["metadata"]})
    kubectl("exec", "deployment/app", "--container=sidecar", "--", "python", "-c", SIDECAR_CALLS, settings)


def _read(file: str, image: str) -> list[Any]:
    """Return the objects of a manifest, with the edits that the guide asks for."""
    objects = list(yaml.safe_load_all((DEPLOY / file).read_text()))
    for container in objects[-1]["spec"]["template"]["spec"]["containers"]:
        container.update(image=image, resources=container.get("resources", {}) | SMALL)
    return objects
