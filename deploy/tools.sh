# Shared functions of the scripts in this folder. They run in the root of the repository.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

fail() { echo "$0: $*" >&2; exit 1; }

# Prints the kernel's name for an architecture.
cpu_of() {
  case $1 in
    amd64) echo x86_64 ;;
    arm64) echo aarch64 ;;
    *) fail "cannot build for the architecture '$1'; choose amd64 or arm64" ;;
  esac
}

# Installs packages if a command is missing. Usage: need COMMAND DEBIAN_PACKAGES [FEDORA_PACKAGES]
need() {
  ! command -v "$1" >/dev/null || return 0
  local root=()
  [ "$(id -u)" -eq 0 ] || root=(sudo)
  if command -v apt-get >/dev/null; then
    "${root[@]}" apt-get update -qq >&2
    "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $2 >&2
  elif command -v dnf >/dev/null && [ -n "${3:-}" ]; then
    "${root[@]}" dnf install -y -q $3 >&2
  else
    fail "cannot install $1 on this distribution; install it, and try again"
  fi
}
