#!/usr/bin/env python3
"""Creates, scales, updates, watches and removes a service.

Generate the stubs first, in the root of Skep's repository:

    pip install grpcio grpcio-tools
    mkdir stubs
    python3 -m grpc_tools.protoc -I proto --python_out=stubs --grpc_python_out=stubs proto/skep/v1/*.proto
    PYTHONPATH=stubs python3 deploy/examples/api/service.py

On another machine, set SKEP_TOKEN, and list all managers as in SKEP_HOST=tcp://A:2378,B:2378,C:2378.
The program then survives the loss of one. SKEP_CA_FILE names a file with the output of `skep swarm ca`.
"""
import os
import socket
import sys
import time
from pathlib import Path

import grpc
from grpc import StatusCode
from skep.v1 import automation_pb2, automation_pb2_grpc, changes_pb2, control_pb2, control_pb2_grpc

NAME = f"python-example-{os.getpid()}"
OPTIONS = [
    ("grpc.lb_policy_name", "round_robin"),
    # A manager that loses power closes no connection. Pings end its calls with UNAVAILABLE.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
]
# After these errors, a change may or may not have been made.
OUTAGES = (StatusCode.UNAVAILABLE, StatusCode.UNKNOWN)


def connect(host, token):
    if host.startswith("unix:"):
        return grpc.insecure_channel(host)
    ca_file = os.environ.get("SKEP_CA_FILE")
    tls = grpc.ssl_channel_credentials(Path(ca_file).read_bytes() if ca_file else None)
    credentials = grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token))
    managers = host.replace("tcp://", "").split(",")
    if len(managers) == 1:
        return grpc.secure_channel(managers[0], credentials, OPTIONS)
    addresses = [f"{socket.gethostbyname(name)}:{port}" for name, port in (it.split(":") for it in managers)]
    # The certificates of all managers have this name.
    name = ("grpc.ssl_target_name_override", "skep-api")
    return grpc.secure_channel("ipv4:" + ",".join(addresses), credentials, [*OPTIONS, name])


def repeat(method, request, done=None):
    """Repeats a call during an outage. The code `done` then says that an earlier attempt has worked."""
    for attempt in range(60):
        try:
            return method(request)
        except grpc.RpcError as error:
            if attempt > 0 and error.code() == done:
                return None
            if error.code() not in OUTAGES:
                raise
        time.sleep(0.5)
    return method(request)


def update(control, ref, edit):
    """Reads a spec, edits it and writes it. Starts again after a conflict, so `edit` may see its own result."""
    while True:
        service = repeat(control.GetService, control_pb2.RefRequest(ref=ref)).service
        edit(service.spec)
        request = control_pb2.UpdateServiceRequest(ref=ref, version=service.meta.version, spec=service.spec)
        try:
            return repeat(control.UpdateService, request).service
        except grpc.RpcError as error:
            if error.code() != StatusCode.ABORTED:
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
            if error.code() not in OUTAGES:
                raise
        time.sleep(0.5)


def paint_green(spec):
    spec.task.container.env[:] = ["COLOR=green"]


def main():
    channel = connect(os.environ.get("SKEP_HOST", "unix:///run/skep/skep.sock"), os.environ.get("SKEP_TOKEN"))
    control = control_pb2_grpc.ControlStub(channel)
    automation = automation_pb2_grpc.AutomationStub(channel)
    cursor = repeat(lambda it: next(control.WatchChanges(it)), changes_pb2.WatchChangesRequest()).cursor

    def wait(step, **request):
        progress = repeat(automation.WaitForService, automation_pb2.WaitForServiceRequest(timeout_ms=120_000, **request))
        print(f"{step}: {progress.running} running", flush=True)

    spec = {"name": NAME, "task": {"container": {"image": "skep/hello"}}}
    repeat(control.CreateService, control_pb2.CreateServiceRequest(spec=spec), done=StatusCode.ALREADY_EXISTS)
    ref = repeat(control.GetService, control_pb2.RefRequest(ref=NAME)).service.meta.id_text
    wait("created", ref=ref)

    service = repeat(control.ScaleService, control_pb2.ScaleServiceRequest(ref=ref, replicas=2)).service
    wait("scaled", ref=ref, spec_version=service.spec_version)

    service = update(control, ref, paint_green)
    wait("updated", ref=ref, spec_version=service.spec_version)

    repeat(control.RemoveService, control_pb2.RefRequest(ref=ref), done=StatusCode.NOT_FOUND)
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
