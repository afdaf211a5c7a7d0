#!/usr/bin/env bash
# Creates, scales, updates, watches and removes a service. Needs grpcurl and jq.
# On another machine, set SKEP_HOST=tcp://HOST:PORT and SKEP_TOKEN. SKEP_CA_FILE names a file with
# the output of `skep swarm ca`.
set -euo pipefail

host=${SKEP_HOST:-unix:///run/skep/skep.sock}
if [[ $host == unix:* ]]; then
  target=(-plaintext -unix "$host")
else
  # grpcurl reads the token from the environment, so that `ps` does not show it.
  target=(${SKEP_CA_FILE:+-cacert "$SKEP_CA_FILE"} -expand-headers -H 'authorization: Bearer ${SKEP_TOKEN}' "${host#tcp://}")
fi

call() { grpcurl -d @ "${target[@]}" "skep.v1.$1" <<<"$2"; }
wait_until() {
  call Automation/WaitForService "{\"ref\": \"$id\", \"timeoutMs\": 120000 ${2:+, $2}}" |
    jq -r --arg step "$1" '"\($step): \(.running // 0) running"'
}

id=$(call Control/CreateService '{"spec": {"name": "grpcurl-example-'$$'", "task": {"container": {"image": "skep/hello"}}}}' |
  jq -r .meta.idText)
wait_until created

call Control/ScaleService "{\"ref\": \"$id\", \"replicas\": 2}" >/dev/null
wait_until scaled

# An update sends the whole spec, with the version that was read.
update=$(call Control/GetService "{\"ref\": \"$id\"}" |
  jq '.service | {ref: .meta.idText, version: .meta.version, spec} | .spec.task.container.env += ["COLOR=green"]')
call Control/UpdateService "$update" >/dev/null
call Control/WatchService "{\"ref\": \"$id\"}" | jq -r --unbuffered '"  \(.running // 0) of \(.desired) new tasks"' | uniq
wait_until updated

call Control/RemoveService "{\"ref\": \"$id\"}" >/dev/null
wait_until removed '"untilRemoved": true'
