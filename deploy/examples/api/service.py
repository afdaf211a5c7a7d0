#!/usr/bin/env python3
"""Creates, scales, updates, watches and removes a service.

Generate the stubs first, in the root of Skep's repository:

    pip install grpcio grpcio-tools
    mkdir stubs
    python3 -m grpc_tools.protoc -I proto --python_out=stubs --grpc_python_out=stubs proto/skep/v1/*.proto
    PYTHONPATH=stubs python3 deploy/examples/api/service.py

On another machine, set SKEP_HOST=tcp://HOST:PORT and SKEP_TOKEN. SKEP_CA_FILE names a file with
the output of `skep swarm ca`.
"""
import os
import sys
import time
from pathlib import Path

import grpc
from skep.v1 import automation_pb2, automation_pb2_grpc, changes_pb2, control_pb2, control_pb2_grpc

NAME = f"python-example-{os.getpid()}"


def connect(host, token):
    if host.startswith("unix:"):
        return grpc.insecure_channel(host)
    ca_file = os.environ.get("SKEP_CA_FILE")
    tls = grpc.ssl_channel_credentials(Path(ca_file).read_bytes() if ca_file else None)
    credentials = grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token))
    return grpc.secure_channel(host.removeprefix("tcp://"), credentials)


def update(control, ref, edit):
    """Reads a spec, edits it and writes it. Starts again if the service has changed meanwhile."""
    while True:
        service = control.GetService(control_pb2.RefRequest(ref=ref)).service
        edit(service.spec)
        request = control_pb2.UpdateServiceRequest(ref=ref, version=service.meta.version, spec=service.spec)
        try:
            return control.UpdateService(request).service
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.ABORTED:
                raise


def changes(control, cursor):
    """Yields each change after the cursor, also across changes of leader."""
    while True:
        try:
            for batch in control.WatchChanges(changes_pb2.WatchChangesRequest(cursor=cursor)):
                if batch.gap:
                    raise LookupError("changes were missed; list the objects again")
                yield from batch.changes
                cursor = batch.cursor
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
        time.sleep(0.5)


def main():
    channel = connect(os.environ.get("SKEP_HOST", "unix:///run/skep/skep.sock"), os.environ.get("SKEP_TOKEN"))
    control = control_pb2_grpc.ControlStub(channel)
    automation = automation_pb2_grpc.AutomationStub(channel)
    cursor = next(control.WatchChanges(changes_pb2.WatchChangesRequest())).cursor

    def wait(step, **request):
        progress = automation.WaitForService(automation_pb2.WaitForServiceRequest(timeout_ms=120_000, **request))
        print(f"{step}: {progress.running} running")

    spec = {"name": NAME, "task": {"container": {"image": "skep/hello"}}}
    ref = control.CreateService(control_pb2.CreateServiceRequest(spec=spec)).meta.id_text
    wait("created", ref=ref)

    service = control.ScaleService(control_pb2.ScaleServiceRequest(ref=ref, replicas=2)).service
    wait("scaled", ref=ref, spec_version=service.spec_version)

    service = update(control, ref, lambda spec: spec.task.container.env.append("COLOR=green"))
    wait("updated", ref=ref, spec_version=service.spec_version)

    control.RemoveService(control_pb2.RefRequest(ref=ref))
    wait("removed", ref=ref, until_removed=True)

    for change in changes(control, cursor):
        if change.id == ref:
            print(changes_pb2.ChangeAction.Name(change.action), change.name, change.detail)
            if change.action == changes_pb2.CHANGE_ACTION_REMOVE:
                break


if __name__ == "__main__":
    try:
        main()
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
