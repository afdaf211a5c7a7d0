# Starts a swarm of three Docker managers and a swarm of three Skep managers. Each daemon has its own
# network namespace on a bridge, and the image bench:1. Everything is removed when the script ends.
#
# `docker N ARGUMENTS...` and `skep N ARGUMENTS...` run a command on machine N.

[ "$(id -u)" -eq 0 ] || { say "$0 needs root"; exit 1; }
if [ -z "${SKEP_BENCH_INSIDE:-}" ]; then
  need jq jq; need busybox busybox-static; need dockerd docker.io; need iptables iptables; need ip iproute2
  [ -n "${SKEP:-}" ] || build
  SKEP_BENCH_INSIDE=1 exec unshare --net --mount --propagation private "$0" "$@"
fi

SKEP="${SKEP:-$(built skep)}"
DOCKER=$(type -P docker)
WORK=$(mktemp -d /var/tmp/skep-bench-XXXXXX)
RUN=$(mktemp -d /dev/shm/skep-bench-XXXXXX)
NAME="bench-$$"
mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns
declare -A pids=()

docker() { local n=$1; shift; timeout 60 "$DOCKER" -H "unix://$RUN/docker$n.sock" "$@"; }
skep() { local n=$1; shift; timeout 60 "$SKEP" -H "unix://$RUN/skep$n/skep.sock" "$@"; }

# Prints all processes of one machine. These processes run in the machine's network namespace, or
# their arguments contain the machine's directories.
machine_pids() { { pgrep -f "$RUN/$1$2[./]" || true; ip netns pids "$1$2" 2>/dev/null || true; } | grep -vx $$; }
is_ended() {
  local pids; pids=$(machine_pids "$1" "$2") || return 0
  kill -9 $pids 2>/dev/null || true
  return 1
}
end_machine() { within 20 0.02 is_ended "$1" "$2"; }

finish() {
  trap - EXIT INT TERM
  for n in 1 2 3; do for side in docker skep; do end_machine $side $n || true; done; done
  find /sys/fs/cgroup -mindepth 1 -depth -type d -path "*/$NAME*" -exec rmdir {} + 2>/dev/null || true
  for n in 1 2 3; do umount -R "$WORK/docker$n" 2>/dev/null || true; done
  awk -v at="$RUN" 'index($5, at) == 1 { print $5 }' /proc/self/mountinfo | sort -r | while read -r at; do umount -l "$at" || true; done
  rm -rf "$WORK" "$RUN" 2>/dev/null || true
}
trap finish EXIT INT TERM

ip link set lo up
for side in docker skep; do
  net=$([ $side = docker ] && echo 10.201.1 || echo 10.201.2)
  ip link add "$side-br" type bridge && ip addr add "$net.254/24" dev "$side-br" && ip link set "$side-br" up
  for n in 1 2 3; do
    ip netns add "$side$n"
    ip link add "$side$n" type veth peer name eth0 netns "$side$n"
    ip link set "$side$n" master "$side-br" up
    ip -n "$side$n" link set lo up
    ip -n "$side$n" addr add "$net.$n/24" dev eth0
    ip -n "$side$n" link set eth0 up
  done
done

start_docker() {
  local n=$1
  rm -f "$RUN/docker$n.pid"
  nsenter --net="/run/netns/docker$n" dockerd --data-root "$WORK/docker$n" --exec-root "$RUN/docker$n.d" -H "unix://$RUN/docker$n.sock" \
    -p "$RUN/docker$n.pid" --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/$NAME/docker$n" >>"$WORK/docker$n.log" 2>&1 &
  pids[docker$n]=$!; disown
  within 180 0.2 docker "$n" info || { tail -n 5 "$WORK/docker$n.log" >&2; exit 1; }
}
start_skep() {
  local n=$1
  nsenter --net="/run/netns/skep$n" "$SKEP" daemon --hostname "n$n" --data-dir "$WORK/skep$n" --run-dir "$RUN/skep$n" \
    --cgroup-parent "$NAME/skep$n" >>"$WORK/skep$n.log" 2>&1 &
  pids[skep$n]=$!; disown
  within 20 0.02 skep "$n" info || { tail -n 5 "$WORK/skep$n.log" >&2; exit 1; }
}

busybox_tar "$WORK/busybox.tar"
for n in 1 2 3; do start_docker $n; start_skep $n; docker $n import "$WORK/busybox.tar" bench:1 >/dev/null; skep $n image import "$WORK/busybox.tar" bench:1 >/dev/null; done
docker 1 swarm init --advertise-addr 10.201.1.1 >/dev/null
skep 1 swarm init --advertise-addr 10.201.2.1 >/dev/null
for n in 2 3; do
  docker $n swarm join --advertise-addr 10.201.1.$n --token "$(docker 1 swarm join-token -q manager)" 10.201.1.1:2377 >/dev/null
  skep $n swarm join --advertise-addr 10.201.2.$n --token "$(skep 1 swarm join-token -q manager)" 10.201.2.1:2377 >/dev/null
done

all_up() { [ "$($1 "$2" node ls --format '{{.Status}}' | grep -c ^Ready)" -eq 3 ] && [ "$($1 "$2" node ls --format '{{.ManagerStatus}}' | grep -cE '^(Leader|Reachable)')" -eq 3 ]; }
