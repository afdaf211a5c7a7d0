# Shared functions of the benchmarks. Every value is a median of ROUNDS runs. Both sides run
# alternately on the same machine. A ratio compares the two medians.

ROUNDS="${ROUNDS:-5}"

say() { printf '%s\n' "$*" >&2; }

# Installs a Debian package if its command is missing: need COMMAND PACKAGE.
need() {
  command -v "$1" >/dev/null && return
  command -v apt-get >/dev/null || { say "install $2 first"; exit 1; }
  say "installing $2"
  [ -n "${APT_UPDATED:-}" ] || { apt-get update -qq; APT_UPDATED=1; }
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null
}

now_ms() { date +%s%3N; }

# Prints the median of the numbers on standard input.
median() { sort -n | awk '{ v[NR] = $1 } END { if (NR == 0) { print "-"; exit } m = int((NR + 1) / 2); print (NR % 2) ? v[m] : (v[m] + v[m + 1]) / 2 }'; }

# Prints a table row: row NAME UNIT PEER OURS. The ratio says how many times smaller our value is.
row() {
  awk -v name="$1" -v unit="$2" -v peer="$3" -v ours="$4" 'BEGIN {
    ratio = (peer + 0 > 0 && ours + 0 > 0) ? sprintf("%.1f", peer / ours) : "-"
    printf "| %-44s | %10s %-3s | %10s %-3s | %8s |\n", name, peer, unit, ours, unit, ratio }'
}

# Prints a table row for values where more is better. The ratio says how many times larger our value
# is.
row_more() {
  awk -v name="$1" -v unit="$2" -v peer="$3" -v ours="$4" 'BEGIN {
    ratio = (peer + 0 > 0 && ours + 0 > 0) ? sprintf("%.1f", ours / peer) : "-"
    printf "| %-44s | %10s %-3s | %10s %-3s | %8s |\n", name, peer, unit, ours, unit, ratio }'
}

header() { printf '| %-44s | %14s | %14s | %8s |\n|---|---|---|---|\n' "what" "$1" "$2" "ratio"; }

# Repeats a command until it succeeds, with a time limit: within SECONDS PAUSE COMMAND...
within() {
  local until=$((SECONDS + $1)) pause=$2; shift 2
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$until" ] || { say "time limit exceeded: $*"; return 1; }
    sleep "$pause"
  done
}

# Succeeds if the processors are idle for at least 85 % of the next half second.
is_idle() {
  { head -n 1 /proc/stat; sleep 0.5; head -n 1 /proc/stat; } |
    awk '{ for (i = 2; i <= 9; i++) all[NR] += $i; idle[NR] = $5 } END { exit idle[2] - idle[1] < 0.85 * (all[2] - all[1]) }'
}

# Prints the resident memory of a process in KiB.
rss_kib() { awk '/^VmRSS:/ { print $2 }' "/proc/$1/status"; }

# Prints the proportional set size of a process in KiB.
pss_kib() { awk '/^Pss:/ { print $2 }' "/proc/$1/smaps_rollup"; }

# Prints the time at which the last task of a Docker service started to run, from Docker's
# timestamps: last_running_ms SERVICE DOCKER-COMMAND...
last_running_ms() {
  local service=$1; shift
  last_timestamp_ms "$@" inspect $("$@" service ps -q "$service")
}

# Prints the latest status timestamp of Docker's tasks: last_timestamp_ms DOCKER-COMMAND... inspect TASK...
last_timestamp_ms() {
  "$@" --format '{{.Status.Timestamp}}' |
    sed -E 's/^([0-9-]+) ([0-9:.]+).*/\1T\2Z/' | while read -r at; do date -d "$at" +%s%3N; done | sort -n | tail -n 1
}

# Writes an archive of a root filesystem with a static busybox: busybox_tar FILE.
busybox_tar() {
  local dir; dir=$(mktemp -d)
  mkdir -p "$dir/bin" "$dir/tmp" "$dir/etc"
  cp "$(command -v busybox)" "$dir/bin/busybox"
  for word in sh sleep true cat echo; do ln -s busybox "$dir/bin/$word"; done
  echo 'root:x:0:0:root:/:/bin/sh' >"$dir/etc/passwd"
  tar -C "$dir" -cf "$1" .
  rm -rf "$dir"
}

# Builds in release mode: build CARGO-ARGUMENTS...
build() { cargo build --release --locked "$@" >&2; }

# Prints the path of a build result: built FILE. Depending on the configuration, the path contains
# the name of the target.
built() {
  local file
  for file in "${CARGO_TARGET_DIR:-$PWD/target}"/{*/,}release/"$1"; do
    [ -x "$file" ] && { printf '%s\n' "$file"; return; }
  done
  say "the build made no $1"
  return 1
}
