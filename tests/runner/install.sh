# Installs the tools of the tests. The scripts of `tests/run` use it in the root of the repository.

need() { command -v "$1" >/dev/null || needed+=("$2"); }

need_first_packages() {
  # The images of the tests have no libraries, so a dynamically linked busybox does not count.
  command -v busybox >/dev/null && ! ldd "$(command -v busybox)" >/dev/null 2>&1 || needed+=(busybox-static)
  need pgrep procps
  need ip iproute2
  need nft nftables
  need iptables iptables
  need conntrack conntrack
  need curl curl
  need jq jq
  /usr/bin/python3 -c 'import grpc, google.protobuf' 2>/dev/null || needed+=(python3-grpcio python3-protobuf)
  need /usr/bin/grpc_python_plugin protobuf-compiler-grpc
  [ -e /usr/share/zoneinfo/Asia/Tokyo ] || needed+=(tzdata)
  need git git
  need ssh openssh-client
  need strip binutils
  need mkfs.ext4 e2fsprogs
  need fincore util-linux-extra
  need mkfs.xfs xfsprogs
  need mkfs.btrfs btrfs-progs
  need docker-registry docker-registry
  need bindfs bindfs
  need skopeo skopeo
  need setcap libcap2-bin
  need strace strace
  need xz xz-utils
  need openssl openssl
}

need_other_packages() {
  need chromium chromium
  need certutil libnss3-tools
  need chromedriver chromium-driver
  need prometheus prometheus
  need psql postgresql-client
}

# Installs the tools of a tier, and tells the tests which ones they may lack. `named` is `rest`
# without the virtual machine. Usage: install_tools first|named|rest
install_tools() {
  local needed=()
  need_first_packages
  [ "$1" = first ] || need_other_packages
  if [ "${#needed[@]}" -gt 0 ]; then
    command -v apt-get >/dev/null || { echo "tests/run: the tests need Debian or Ubuntu, to install: ${needed[*]}" >&2; exit 1; }
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${needed[@]}" >/dev/null
  fi
  tests/docker/prepare

  # If a tool is missing, a test prints SKIP and counts as skipped. With this variable it fails
  # instead, unless one of the variables below excuses it.
  export SKEP_REQUIRE_ALL=1
  [ "$1" != first ] || return 0
  tests/cluster/acme/prepare
  tests/cluster/ssh/prepare
  tests/cluster/logins/prepare
  tests/tools/prepare restic
  tests/tools/prepare minio || export SKEP_TEST_NO_MINIO=1
  tests/cluster/api/prepare || export SKEP_TEST_NO_GRPCURL=1
  [ "$1" = named ] || tests/vm/prepare || export SKEP_TEST_NO_VM=1
}
