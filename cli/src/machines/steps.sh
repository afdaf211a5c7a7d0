# The steps of `node add` and `swarm upgrade` on a machine. A POSIX shell of root reads this file
# from its input, and then one call of `step` after the other.
export PATH="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH" LC_ALL=C
# The current context of root must not matter.
export SKEP_HOST=unix:///run/skep/skep.sock
umask 022
cd /

# /tmp and /run often forbid programs.
work=/usr/local/.skep-$session
units=/etc/systemd/system
packages=/var/cache/skep
mark='# skep swarm upgrade replaces this file. Use systemctl edit for your own settings.'
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP PIPE TERM

# The output waits in a variable, so that a lost connection does not interrupt the step.
step() {
  output=$(set -e; "$@" </dev/null 2>&1)
  printf '%s\n%s %s\n' "$output" "$session" $?
}

fail() { echo "$*"; exit 1; }
daemon_pid() { systemctl show --value -p MainPID skep.service; }
daemon_path() { readlink "/proc/$(daemon_pid)/exe" | sed 's/ (deleted)$//'; }
digest() { sha256sum <"$1" | cut -d' ' -f1; }
daemon_digest() { digest "/proc/$(daemon_pid)/exe"; }

facts() {
  [ -d /run/systemd/system ] || fail "it is no Linux with systemd; install and upgrade Skep there by hand"
  echo "cpu=$(uname -m)"
  echo "hostname=$(uname -n)"
  echo "pid=$(daemon_pid)"
  if systemctl cat skep.service >/dev/null 2>&1; then echo unit=yes; fi
  if [ -e /var/lib/skep/swarm.json ]; then echo member=yes; fi
  path=$(daemon_path)
  for tool in 'deb dpkg-query -S' 'rpm rpm -qf'; do
    set -- $tool
    command -v "$2" >/dev/null || continue
    if [ -n "$path" ] && "$2" "$3" "$path" >/dev/null 2>&1; then echo "$1=owner"; else echo "$1=yes"; fi
  done
}

make_room() { mkdir -m 700 "$work"; echo "$work"; }

# Provides the program of the uploaded file as $work/binary, and prints its version and its digest.
# Usage: unpack binary|deb|rpm DIGEST
unpack() {
  cd "$work"
  sum=$(digest "$1")
  [ "$sum" = "$2" ] || fail "the copy differs from the file; try again"
  case $1 in
    deb) dpkg-deb --fsys-tarfile deb | tar -xOf - ./usr/bin/skep >binary ;;
    rpm) rpm2archive - <rpm | tar -xzOf - ./usr/bin/skep >binary ;;
  esac
  [ "$1" = binary ] || sum=$(digest binary)
  chmod 755 binary
  version=$(./binary --version) || fail "it does not run there; check that the file is whole, and a static binary of Skep, as deploy/build makes it"
  [ "${version%% *}" = skep ] || fail "it is another program than Skep"
  echo "${version#skep } $sum"
}

# Prints the warnings of the uploaded program, or else of the installed one. Fails with its errors.
check() {
  program=$work/binary
  [ -e "$program" ] || program=skep
  found=$("$program" system check --format '{{.Status}} {{.Problem}}' 2>&1) ||
    fail "$(printf '%s\n' "$found" | sed -n 's/^error //p' | grep . || printf '%s\n' "$found")"
  printf '%s\n' "$found" | sed -n 's/^warning //p'
}

# Replaces a file by the input, so that a loss of power leaves the old or the new one.
# Usage: replace PATH MODE
replace() {
  cat >"$1.new" || { rm -f "$1.new"; exit 1; }
  chmod "$2" "$1.new"
  sync "$1.new"
  mv -f "$1.new" "$1"
  sync "${1%/*}"
}

# skep.service comes last, because it marks a complete installation.
write_units() {
  { echo "$mark"; containers_unit; } | replace $units/skep-containers.service 644
  { echo "$mark"; daemon_unit; } | replace $units/skep.service 644
  systemctl daemon-reload
}

install_binary() {
  mkdir -p /usr/local/bin /etc/skep
  replace /usr/local/bin/skep 755 <"$work/binary"
  write_units
}
install_deb() { install_package deb; }
install_rpm() { install_package rpm; }

apply_deb() { dpkg -i "$1" >/dev/null; }
apply_rpm() { rpm -U --oldpackage --replacepkgs --replacefiles "$1" >/dev/null; }

# Keeps the package under the digest of its program, so that a failed upgrade can return to it.
# Usage: install_package deb|rpm
install_package() {
  mkdir -p $packages
  replace "$packages/$(digest "$work/binary").$1" 644 <"$work/$1"
  "apply_$1" "$work/$1"
}

start() {
  systemctl --quiet enable skep.service
  systemctl start skep.service 2>/dev/null || fail "it has ended; see \`journalctl -u skep\` there"
}

upgrade_binary() {
  path=$(daemon_path)
  replace "$path.previous" 755 <"/proc/$(daemon_pid)/exe"
  if grep -qsxF "$mark" $units/skep.service; then write_units; fi
  replace "$path" 755 <"$work/binary"
  if systemctl restart skep.service 2>/dev/null; then return; fi
  mv -f "$path.previous" "$path"
  start_previous restart
}

# Usage: start_previous start|restart
start_previous() {
  state='runs again'
  systemctl "$1" skep.service 2>/dev/null || state='does not start either'
  fail "the new daemon does not start, and the previous one $state; see \`journalctl -u skep\` there"
}

# A package restarts the daemon itself, unless a policy of the machine forbids it. It hides a failure.
upgrade_package() {
  previous=$packages/$(daemon_digest).$1
  before=$(daemon_pid)
  find $packages -maxdepth 1 -name "*.$1" ! -path "$previous" -delete 2>/dev/null || true
  install_package "$1"
  verb=start
  [ "$(daemon_pid)" != "$before" ] || verb=restart
  if systemctl $verb skep.service 2>/dev/null; then return; fi
  [ -e "$previous" ] || fail "the new daemon does not start; see \`journalctl -u skep\` there, and install the previous package"
  "apply_$1" "$previous"
  start_previous start
}
