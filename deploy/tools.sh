# Shared functions of the scripts in this folder. They run in the root of the repository.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}") cargo_flags=()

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

# Installs Rust's standard library for another system. The library must come from the same build as the
# compiler, so this may set `cargo`, its flags and RUSTC to those of conda-forge. Usage: use_library TRIPLE NAME
use_library() {
  local toolchain=$target/toolchain-$2
  [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
  if [ ! -d "$toolchain/lib/rustlib/$1" ]; then
    ! timeout 300 rustup target add "$1" >&2 || return 0
    timeout 900 micromamba create -q -y -p "$toolchain" -c conda-forge rust "rust-std-$1" >&2 ||
      { rm -rf "$toolchain"; return 1; }
  fi
  export RUSTC=$toolchain/bin/rustc
  cargo=$toolchain/bin/cargo
  # The newest Rust of conda-forge can be older than the one that the project requires.
  cargo_flags=(--ignore-rust-version)
}
