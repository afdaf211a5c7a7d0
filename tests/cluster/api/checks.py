"""Checks of the gRPC API with Python's client. The first argument names the check."""
import os
import sys

import grpc
from service import changes, connect, update
from skep.v1 import automation_pb2 as a, automation_pb2_grpc, changes_pb2 as w, control_pb2 as c, control_pb2_grpc

channel = connect(os.environ["SKEP_HOST"], os.environ.get("SKEP_TOKEN"))
control, automation = control_pb2_grpc.ControlStub(channel), automation_pb2_grpc.AutomationStub(channel)


def refused(code, text, call, reason=None):
    try:
        reply = call()
    except grpc.RpcError as error:
        assert error.code().name == code and text in error.details(), error
        assert reason in (None, dict(error.trailing_metadata()).get("skep-reason")), error
    else:
        raise AssertionError(f"no {code}: {reply}")


def get(ref):
    return control.GetService(c.RefRequest(ref=ref)).service


def create(name, **spec):
    spec = {"name": name, "task": {"container": {"image": "skep/hello"}}, **spec}
    return control.CreateService(c.CreateServiceRequest(spec=spec))


def scale(ref, **fields):
    return control.ScaleService(c.ScaleServiceRequest(ref=ref, **fields)).service


def wait(ref, timeout_ms=90_000, **fields):
    return automation.WaitForService(a.WaitForServiceRequest(ref=ref, timeout_ms=timeout_ms, **fields))


def deploy(compose, name="shop", **fields):
    return automation.DeployCompose(a.DeployComposeRequest(name=name, compose=compose, timeout_ms=90_000, **fields))


def services():
    """The command line has created `by-command`, and only this node has the image busybox."""
    ref = create("web").meta.id_text
    expected = get("by-command").spec
    expected.name = "web"
    assert get(ref).spec == expected, (get(ref).spec, expected)

    first = scale(ref, replicas=3).spec_version
    assert scale(ref, replicas=3).spec_version == first
    refused("INVALID_ARGUMENT", "replicas", lambda: scale(ref))
    refused("INVALID_ARGUMENT", "replicas", lambda: scale(ref, replicas=4_000_000_000))

    def to_busybox(spec):
        spec.task.container.image, spec.task.container.init = "busybox", True
        spec.task.container.command[:] = ["sleep", "600"]
        spec.update.parallelism, spec.update.monitor_ms = 0, 200

    digest = update(control, ref, to_busybox).spec.task.container.image_digest
    assert digest not in ("", expected.task.container.image_digest)
    old = {slot.task_text for slot in wait(ref).slots}
    refused("FAILED_PRECONDITION", "later version", lambda: wait(ref, spec_version=first), "replaced")
    control.RestartService(c.RefRequest(ref=ref))
    new = [slot.task_text for slot in wait(ref).slots]
    assert len(new) == 3 and old.isdisjoint(new)
    page = [entry.task for entry in control.ListTasks(c.ListTasksRequest(services=[ref], limit=2, offset=1))]
    assert [(task.meta.id_text, task.service_id_text) for task in page] == [(task, ref) for task in new[1:]]
    assert control.GetNode(c.RefRequest(ref=page[0].node_id_text)).node.meta.id == page[0].node_id

    broken = {"container": {"image": "skep/hello", "command": ["/missing"]}, "restart": {"condition": "RESTART_CONDITION_NONE"}}
    create("broken", task=broken, ports=[{"target": 80}])
    refused("FAILED_PRECONDITION", "/missing", lambda: wait("broken"), "failed")
    create("job", task=broken, global_job={}, job={"backoff_limit": 0})
    refused("FAILED_PRECONDITION", "job", lambda: wait("job"), "failed")
    refused("FAILED_PRECONDITION", "global", lambda: scale("job", replicas=2))
    assert "stop_grace_ms" in create("idle", replicated={}).warnings[0]


def defaults():
    secret = {"name": "pw", "secret": {"data": b"readable\n"}}
    control.CreateObject(c.CreateObjectRequest(spec=secret))
    container = {"image": "busybox", "user": "1000", "command": ["cat", "/run/secrets/pw"], "secrets": [{"name": "pw"}]}
    create("reader", task={"container": container}, replicated_job={}, job={"backoff_limit": 0})
    wait("reader")
    assert get("reader").spec.task.container.image_digest
    replies = control.ServiceLogs(c.ServiceLogsRequest(refs=["reader"]))
    assert [line.data for reply in replies for line in reply.lines] == [b"<hidden>"]

    create("yearly", replicated_job={}, job={"schedule": {"cron": "0 12 1 7 *", "timezone": "Europe/Berlin"}})
    moved = update(control, "yearly", lambda spec: setattr(spec.job.schedule, "timezone", "Asia/Tokyo"))
    assert moved.spec.job.schedule.timezone_rule == "JST-9"

    batches = control.WatchChanges(w.WatchChangesRequest())
    next(batches)
    assert any(batch.cursor and not batch.changes for batch in batches), "an idle stream has heartbeats"


SHOP = """
services:
  web:
    image: skep/hello
    env_file: conf/web.env
    environment: {TAG: "${TAG:?}", SERVER: "${PATH:-unset}"}
    secrets: [key]
    deploy: {update_config: {monitor: 200ms}, rollback_config: {monitor: 200ms}}
secrets:
  key: {file: ../key}
"""
FILES = {"./conf/web.env": b"COLOR=red", "../key": b"\xff\0", "bad.yaml": b"services: {web: {entrypoint: /missing}}"}


def web(keys):
    return "services: {web: {image: skep/hello, %s}}\n" % keys


def compose(server_file):
    """The token is a deployer's for the stack `shop`. The server has a Compose file at this path."""
    def shop(**fields):
        return deploy(SHOP, variables={"TAG": "1"}, files=FILES, **fields)

    def wait_for_shop(**fields):
        return automation.WaitForStack(a.WaitForStackRequest(name="shop", timeout_ms=90_000, **fields))

    cursor = next(control.WatchChanges(w.WatchChangesRequest())).cursor
    problems = "\n".join(deploy(SHOP, dry_run=True).problems)
    assert all(text in problems for text in ["compose.yaml:5", "TAG", " ../key"]), problems
    assert len(shop(dry_run=True).plan.steps) == 3
    refused("NOT_FOUND", "shop", wait_for_shop)
    assert shop().plan.revision == 1
    assert next(control.ListServices(c.ListServicesRequest(refs=["shop_web"]))).running == 1
    assert sorted(get("shop_web").spec.task.container.env) == ["COLOR=red", "SERVER=unset", "TAG=1"]
    assert not shop().plan.changes
    refused("FAILED_PRECONDITION", "/missing", lambda: shop(overrides=["bad.yaml"]), "rolled-back")
    refused("FAILED_PRECONDITION", "/missing", wait_for_shop, "rolled-back")

    for path in [server_file, "../" * 20 + server_file]:
        for text in [
            f"include: [{path}]",
            web(f"env_file: {path}"),
            web(f"label_file: {path}"),
            web(f"extends: {{file: {path}, service: web}}"),
            web("configs: [a]") + f"configs: {{a: {{file: {path}}}}}",
        ]:
            refused("INVALID_ARGUMENT", "it was not sent", lambda: deploy(text))
    refused("INVALID_ARGUMENT", "mount ./html", lambda: deploy(web("volumes: [./html:/html:ro]")))
    refused("INVALID_ARGUMENT", "mount ./init.sql", lambda: deploy(web("volumes: [./init.sql:/init.sql]")))
    refused("INVALID_ARGUMENT", "compose.yaml:1", lambda: deploy(web("? " + "ä" * 20_000 + " : 1")))
    refused("INVALID_ARGUMENT", "1024 ports", lambda: deploy(web("ports: [%s]" % ("1-1000," * 2000))))
    sent = "volumes: [{type: bind, source: /html, target: /html, read_only: true, x-skep: {send: true}}]"
    refused("INVALID_ARGUMENT", "sends mounted files", lambda: deploy(web(sent)))
    for bomb in [
        "x-0: &a0 a\n" + "".join(f"x-{n + 1}: &a{n + 1} [{f'*a{n}, ' * 9}]\n" for n in range(12)) + web("command: *a12"),
        web("") + "secrets:\n" + "".join(f"  s{n}: {{environment: BIG}}\n" for n in range(500)),
        web("command: ['$BIG'], scale: 2, environment: [BIG], pre_start: [%s]" % ("{command: a}, " * 200)),
    ]:
        refused("INVALID_ARGUMENT", "grow to more than", lambda: deploy(bomb, variables={"BIG": "a" * 400_000}))

    refused("PERMISSION_DENIED", "bank", lambda: deploy("not even YAML: [", name="bank"))
    refused("PERMISSION_DENIED", "bind", lambda: deploy(web(f"volumes: ['{server_file}:/file']")))
    two = "services: {a: {image: skep/hello, pid: host}, b: {image: skep/hello, cap_add: [ALL], env_file: absent}}"
    problems = "\n".join(deploy(two, dry_run=True).problems)
    assert all(text in problems for text in ["host-namespaces", "capabilities", "absent"]), problems
    refused("PERMISSION_DENIED", "", lambda: create("outside"))
    control.RemoveStack(c.RefRequest(ref="shop"))
    wait_for_shop(until_removed=True)
    recent = next(control.WatchChanges(w.WatchChangesRequest(recent=4000))).changes
    assert {change.stack for change in recent if change.kind != w.CHANGE_KIND_NODE} == {"shop"}
    assert any((it.kind, it.action) == (w.CHANGE_KIND_STACK, w.CHANGE_ACTION_REMOVE) for it in changes(control, cursor))


def failover():
    """After the line `ready`, the test kills the leader, and removes the constraint of `late`."""
    placement = {"constraints": [{"key": "node.labels.a", "equal": True, "value": "b"}]}
    cursor = next(control.WatchChanges(w.WatchChangesRequest())).cursor
    create("late", task={"container": {"image": "skep/hello"}, "placement": placement}, update={"monitor_ms": 200})
    waiting = automation.WaitForService.future(a.WaitForServiceRequest(ref="late"))
    refused("DEADLINE_EXCEEDED", "0/1 running", lambda: wait("late", timeout_ms=2000))
    live = (change for change in changes(control, cursor) if change.name == "late")
    seen = [next(live)]
    print("ready", flush=True)
    assert waiting.result().running == 1
    control.RemoveService(c.RefRequest(ref="late"))
    while seen[-1].action != w.CHANGE_ACTION_REMOVE:
        seen.append(next(live))
    assert seen[0].action == w.CHANGE_ACTION_CREATE and any("version 2" in it.detail for it in seen), seen
    again = next(control.WatchChanges(w.WatchChangesRequest(cursor=cursor)))
    assert not again.gap and [change for change in again.changes if change.name == "late"] == seen
    for unknown in ["x", cursor + "000"]:
        assert next(control.WatchChanges(w.WatchChangesRequest(cursor=unknown))).gap
    batches = control.WatchChanges(w.WatchChangesRequest(cursor=again.cursor, with_progress=True))
    create("busy")
    assert any((it.name, it.action) == ("busy", w.CHANGE_ACTION_PROGRESS) for batch in batches for it in batch.changes)


globals()[sys.argv[1]](*sys.argv[2:])
