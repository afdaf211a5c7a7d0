# Runs a program with simulated machines so that nothing of them remains. `benches/site/run` uses it too.

# Starts a command in a PID namespace. All processes end with it, and so do their mounts and networks.
# The shell is the first process there, and collects the orphans.
start_isolated() {
  isolated_result=$(mktemp)
  unshare --pid --kill-child --mount-proc --propagation slave bash -c '"$@"; echo $? >"$0"' "$isolated_result" "$@" &
  isolated=$!
}

# Waits for the command, and returns its exit code. The namespace itself may outlast it: with cgroup v1, it waits for
# a container that a snapshot has just frozen, until `end_isolated` thaws that.
wait_for_isolated() {
  local status
  while [ ! -s "$isolated_result" ] && kill -0 "$isolated" 2>/dev/null; do sleep 0.2; done
  read -r status <"$isolated_result" || status=1
  return "$status"
}

# Ends the command, and removes the cgroups of the machines whose files are in DIR. Usage: end_isolated DIR
end_isolated() {
  local tries=0 cgroups state
  [ -z "${isolated:-}" ] || { rm -f "$isolated_result" && kill -KILL "$isolated" && wait "$isolated"; } 2>/dev/null || true
  shopt -s nullglob
  # A cgroup can be removed once its processes have ended. With cgroup v1, a frozen process does not end.
  while cgroups=(/sys/fs/cgroup/{,*/}"${1##*/}"-*); [ "${#cgroups[@]}" -gt 0 ] && [ $((tries++)) -lt 600 ]; do
    for state in /sys/fs/cgroup/freezer/"${1##*/}"-*/*/*/freezer.state; do { echo THAWED >"$state"; } 2>/dev/null || true; done
    find "${cgroups[@]}" -depth -type d -delete 2>/dev/null || sleep 0.1
  done
}
