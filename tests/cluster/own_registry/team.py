"""Deploys for one team with Python's gRPC client: `compose STACK TEXT`, `specs STACK IMAGE`, or `mount STACK IMAGE OTHER`."""
import os
import sys

import grpc
from service import connect
from skep.v1 import automation_pb2, automation_pb2_grpc, control_pb2, control_pb2_grpc

channel = connect(os.environ["SKEP_HOST"], os.environ["SKEP_TOKEN"])


def compose(stack, text):
    request = automation_pb2.DeployComposeRequest(name=stack, compose=text, timeout_ms=120_000)
    return automation_pb2_grpc.AutomationStub(channel).DeployCompose(request).notices


def specs(stack, image):
    """Deploys a stack from a hand-written spec."""
    container = {"image": image, "command": ["sleep", "1000"], "stop_grace_ms": 1}
    spec = {"name": f"{stack}_db", "global": {}, "task": {"container": container}}
    request = control_pb2.DeployStackRequest(spec={"name": stack, "services": [{"spec": spec}]})
    return [step.notice for step in control_pb2_grpc.ControlStub(channel).DeployStack(request).steps]


def mount(stack, image, other):
    """Creates a service that has another image in a mount and in a pre-start step."""
    container = {
        "image": image,
        "command": ["sleep", "1000"],
        "stop_grace_ms": 1,
        "mounts": [{"kind": "MOUNT_KIND_IMAGE", "source": other, "target": "/other", "read_only": True}],
        "pre_start": [{"image": other, "hook": {"command": ["true"]}}],
    }
    labels = {"com.docker.stack.namespace": stack}
    spec = {"name": f"{stack}_mount", "labels": labels, "global": {}, "task": {"container": container}}
    return control_pb2_grpc.ControlStub(channel).CreateService(control_pb2.CreateServiceRequest(spec=spec)).warnings


try:
    print(*{"compose": compose, "specs": specs, "mount": mount}[sys.argv[1]](*sys.argv[2:]), sep="\n")
except grpc.RpcError as error:
    sys.exit(f"{error.code().name}: {error.details()}")
