# The steps of `node add`, `swarm upgrade`, `node reboot` and `node rm --uninstall`. A POSIX shell reads
# this file from its input, and then one call of `step` after the other. Only the first two steps run
# without root.
export PATH="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/bin:$PATH" LC_ALL=C
# The current context of root must not matter.
export SKEP_HOST=unix:///run/skep/skep.sock
umask 022
cd /

# /usr is read-only on Flatcar.
if [ -w /usr/local ]; then prefix=/usr/local; else prefix=/opt; fi
# /tmp and /run often forbid programs.
work=$prefix/.skep-$session
busy=/run/skep-upgrade.pid
units=/etc/systemd/system
packages=/var/cache/skep
needrestart=/etc/needrestart/conf.d
mark='# skep swarm upgrade replaces this file. Use systemctl edit for your own settings.'
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP PIPE TERM

# The output waits in a variable, so that a lost connection does not interrupt the step.
step() {
  output=$(set -e; "$@" </dev/null 2>&1)
  printf '%s\n%s %s\n' "$output" "$session" $?
}

fail() { echo "$*"; exit 1; }

# Prints how this user becomes root.
access() {
  if [ "$(id -u)" = 0 ]; then echo root; return; fi
  command -v sudo >/dev/null || fail "the machine has no sudo; log in as root"
  if sudo -n sh -c : 2>/dev/null; then echo sudo; else echo password; fi
}

# printf is built in, so the password appears in no command line.
try_password() { printf '%s\n' "$1" | sudo -k -S -p '' sh -c :; }

daemon_pid() { systemctl show --value -p MainPID skep.service; }
daemon_path() { readlink "/proc/$(daemon_pid)/exe" | sed 's/ (deleted)$//'; }
digest() { sha256sum <"$1" | cut -d' ' -f1; }
program_of() { echo "/proc/$1/exe"; }
daemon_digest() { digest "/proc/$(daemon_pid)/exe"; }

facts() {
  [ -d /run/systemd/system ] || fail "it is no Linux with systemd; install and upgrade Skep there by hand"
  # The step of an interrupted upgrade may still run.
  for _ in $(seq 120); do
    [ -d "/proc/$(cat $busy 2>/dev/null || echo none)" ] || break
    sleep 1
  done
  echo "cpu=$(uname -m)"
  echo "hostname=$(uname -n)"
  echo "pid=$(daemon_pid)"
  if systemctl cat skep.service >/dev/null 2>&1; then echo unit=yes; fi
  if [ -e /var/lib/skep/swarm.json ]; then echo member=yes; fi
  if grep -qsxF "$mark" $units/skep.service; then echo marked=yes; fi
  if systemctl --quiet is-active skep-containers.service 2>/dev/null; then echo containers=yes; fi
  if command -v gzip >/dev/null; then echo gzip=yes; fi
  echo "addresses=$(ip -o -4 address show scope global up 2>/dev/null | awk '{ sub("/.*", "", $4); printf "%s,%s ", $2, $4 }')"
  if ufw status 2>/dev/null | grep -q '^Status: active'; then echo ufw=yes; fi
  if firewall-cmd --state >/dev/null 2>&1; then echo firewalld=yes; fi
  path=$(daemon_path)
  if [ -z "$path" ] && [ -e /usr/bin/skep ]; then path=/usr/bin/skep; fi
  for tool in 'deb dpkg-query -S' 'rpm rpm -qf'; do
    set -- $tool
    command -v "$2" >/dev/null || continue
    if [ -n "$path" ] && "$2" "$3" "$path" >/dev/null 2>&1; then echo "$1=owner"; else echo "$1=yes"; fi
  done
}

# Prints the address from which this machine would call another one. It sends no packet.
source_to() { ip -o route get "$1" 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p'; }

# Runs a line that adds rules to a firewall.
open_ports() { eval "$1" >/dev/null; }

make_room() { mkdir -p $prefix; mkdir -m 700 "$work"; echo "$work"; }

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
# Usage: check SKIPPED-PART [FLAG...]
check() {
  format="{{if ne .Check \"$1\"}}{{.Status}} {{.Problem}}{{end}}"
  shift
  program=$work/binary
  [ -e "$program" ] || program=skep
  # An older program does not know the flags.
  "$program" system check "$@" --help >/dev/null 2>&1 || set --
  found=$("$program" system check "$@" --format "$format" 2>&1) ||
    fail "$(printf '%s\n' "$found" | sed -n 's/^error //p' | grep . || printf '%s\n' "$found")"
  printf '%s\n' "$found" | sed -n 's/^warning //p'
}

# A new file has the SELinux label of its directory. With that label, the daemon confines no container.
rename() {
  mv -f "$1" "$2"
  if command -v restorecon >/dev/null; then restorecon "$2"; fi
}

# Replaces a file by the input, so that a loss of power leaves the old or the new one.
# Usage: replace PATH MODE
replace() {
  cat >"$1.new" || { rm -f "$1.new"; exit 1; }
  chmod "$2" "$1.new"
  sync "$1.new"
  rename "$1.new" "$1"
  sync "${1%/*}"
}

# skep.service comes last, because it marks a complete installation.
# Usage: write_units PROGRAM
write_units() {
  mkdir -p $needrestart
  needrestart_rule | replace $needrestart/skep.conf 644
  { echo "$mark"; containers_unit; } | sed "s|/usr/local/bin/skep|$1|" | replace $units/skep-containers.service 644
  { echo "$mark"; daemon_unit; } | sed "s|/usr/local/bin/skep|$1|" | replace $units/skep.service 644
  systemctl daemon-reload
}

install_binary() {
  mkdir -p $prefix/bin /etc/skep
  replace $prefix/bin/skep 755 <"$work/binary"
  write_units $prefix/bin/skep
}
install_deb() { install_package deb; }
install_rpm() { install_package rpm; }

# On a fresh machine, unattended-upgrades holds the lock of dpkg for minutes.
patient_dpkg() {
  for _ in $(seq 300); do
    if said=$(dpkg "$@" 2>&1 >/dev/null); then return; fi
    case $said in *'locked by another process'*) sleep 2 ;; *) break ;; esac
  done
  fail "$said"
}

apply_deb() { patient_dpkg -i "$1"; }
# The digest of the file is checked. rpm 6 would also require a signature.
apply_rpm() { rpm -U --nosignature --oldpackage --replacepkgs --replacefiles "$1" >/dev/null; }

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

# Lets the user of sudo run some commands without a password. Prints the file with the rule.
# Usage: allow_user COMMANDS
allow_user() {
  printf '#%s ALL=(root) NOPASSWD: %s\n' "$SUDO_UID" "$1" | replace "/etc/sudoers.d/skep-$SUDO_UID" 440
  echo "/etc/sudoers.d/skep-$SUDO_UID"
}

remove_rules() { rm -f /etc/sudoers.d/skep-[0-9]*; }

# Restarts the daemon with the uploaded program. The step also unlocks a manager, because the client
# can be gone by then.
# Usage: upgrade binary|deb|rpm [KEY]
upgrade() {
  key=${2:-}
  echo $$ >$busy
  trap end_upgrade EXIT
  if [ "$1" = binary ]; then upgrade_binary; else upgrade_package "$1"; fi
}

end_upgrade() {
  [ -z "$key" ] || printf '%s\n' "$key" | skep swarm unlock >/dev/null 2>&1 || true
  rm -f $busy
}

upgrade_binary() {
  path=$(daemon_path)
  replace "$path.previous" 755 <"/proc/$(daemon_pid)/exe"
  if grep -qsxF "$mark" $units/skep.service; then write_units "$path"; fi
  replace "$path" 755 <"$work/binary"
  if systemctl restart skep.service 2>/dev/null; then return; fi
  rename "$path.previous" "$path"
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

# A user's command outlives an interrupted run, and holds this lock. The servers that it starts do not.
command_lock=/run/skep-reboot.lock

command_runs() {
  flock -n $command_lock true || echo yes
}

await_command() {
  flock $command_lock true
}

# Runs a user's command. Its output can be long, so it stays on the machine.
run_command() {
  log=/var/log/skep-reboot.log
  (umask 077; : >$log)
  DEBIAN_FRONTEND=noninteractive flock -o $command_lock sh -c "$1" >>$log 2>&1 || fail "it has exited with $?: $(tail -n 5 $log)
see $log there"
}

# Prints "yes" if the system asks for a reboot, or has got a kernel since its boot.
needs_reboot() {
  booted=$(sed -n 's/^btime //p' /proc/stat)
  if [ -e /run/reboot-required ] || [ -e /run/reboot-needed ]; then echo yes
  elif find /boot -maxdepth 1 -name 'vmlinu*' -newerct "@$booted" 2>/dev/null | grep -q .; then echo yes
  elif command -v needs-restarting >/dev/null && ! needs-restarting -r >/dev/null 2>&1; then echo yes
  fi
}

reboot_machine() { systemctl reboot; }

# Stops the daemon and the containers, and removes the program. Data and settings stay.
# Usage: uninstall binary|deb|rpm
uninstall() {
  systemctl --quiet disable skep.service
  systemctl stop skep.service
  # The unit of the containers refuses `systemctl stop`, but gives way to a unit that conflicts with it.
  systemd-run --quiet --service-type=oneshot -p Conflicts=skep-containers.service -p After=skep-containers.service true ||
    skep halt
  case $1 in
    deb) patient_dpkg --purge skep ;;
    rpm) rpm -e skep ;;
    binary)
      path=$(sed -n 's/^ExecStart=\([^ ]*\) daemon$/\1/p' $units/skep.service)
      rm -f "$path" "$path.previous" $units/skep-containers.service $units/skep.service $needrestart/skep.conf
      rmdir $needrestart ${needrestart%/*} 2>/dev/null || true
      ;;
  esac
  rm -f $packages/*.deb $packages/*.rpm
  rmdir $packages /etc/skep 2>/dev/null || true
  systemctl daemon-reload
}
