# What the scripts that make fixtures share. They set `work` to a temporary folder first.

export SKEP_ACME_DIRECTORY=off NO_PROXY='*' no_proxy='*'
skep() { "$SKEP_FIXTURE_BINARY" "$@"; }
eventually() { for _ in $(seq 120); do "$@" && return; sleep 0.5; done; return 1; }
prints() { [[ $(skep "${@:2}") == *"$1"* ]]; }

# Writes an image of a few kilobytes to $work/image.tar.
# Its program prints the file in its argument, and then waits if it
# has a second argument. With a third one, it serves the file on port 80. With a fourth one,
# it answers with status 500. Usage: make_image COMMIT
make_image() {
  mkdir "$work/image"
  echo "hello from $1" >"$work/image/greeting"
  cc -x c -Os -static -nostdlib -fno-stack-protector -s -o "$work/image/show" - <<'END'
static long call(long number, long a, long b, long c) {
  __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
  return number;
}
static void show(long path, long to) {
  char text[99];
  long file = call(2, path, 0, 0);
  call(1, to, (long)text, call(0, file, (long)text, sizeof text));
  call(3, file, 0, 0);
}
static void serve(long path, int fails) {
  static char address[16] = {2, 0, 0, 80}, request[4096], head[] = "HTTP/1.0 200 OK\r\n\r\n";
  if (fails) head[9] = '5';
  long server = call(41, 2, 1, 0);
  call(49, server, (long)address, sizeof address);
  call(50, server, 9, 0);
  for (;;) {
    long client = call(43, server, 0, 0);
    call(0, client, (long)request, sizeof request);
    call(1, client, (long)head, sizeof head - 1);
    show(path, client);
    call(3, client, 0, 0);
  }
}
void run(long *stack) {
  show(stack[2], 1);
  if (stack[0] > 3) serve(stack[2], stack[0] > 4);
  while (stack[0] > 2) call(34, 0, 0, 0);
  call(60, 0, 0, 0);
}
__asm__(".globl _start\n_start: mov %rsp, %rdi\ncall run");
END
  tar -C "$work/image" -cf "$work/image.tar" .
}

# Mounts a disk for the volumes of a machine. The identity of a volume comes from its inode and its
# birth time, and only an image of a disk keeps them. Usage: make_disk HOME
make_disk() {
  mkdir -p "$1/data/volumes" "$1/disk"
  mkfs.ext4 -q -I 256 -N 1024 -O ^has_journal "$1/volumes.ext4" 128M
  mount -o loop "$1/volumes.ext4" "$1/data/volumes"
  rmdir "$1/data/volumes/lost+found"
}

# Serves an empty repository, whose working copy is $work/git/work. The tests serve one with the same
# address and token.
serve_git() {
  mkdir -p "$work/git/cgi-bin" "$work/git/work"
  printf '#!/bin/sh\nGIT_PROJECT_ROOT=%s GIT_HTTP_EXPORT_ALL=1 exec git http-backend\n' "$work/git" >"$work/git/cgi-bin/git"
  chmod +x "$work/git/cgi-bin/git"
  echo /:x-access-token:open-sesame >"$work/git/httpd.conf"
  busybox httpd -f -p 10.99.0.1:8418 -h "$work/git" -c "$work/git/httpd.conf" &
  in_git init -q .
  in_git init -q --bare ../shop.git
}
in_git() { GIT_CONFIG_GLOBAL=/dev/null git -C "$work/git/work" -c user.name=Tester -c user.email=tester@example.com "$@"; }
push() { in_git add -A && in_git commit -q -m "$1" && in_git push -q ../shop.git HEAD:refs/heads/main; }
follow() { GIT_AUTH_TOKEN=open-sesame skep stack follow --secret id=GIT_AUTH_TOKEN "$@"; }

# Stops a daemon, and stores its data directory and its disk. Usage: store PID HOME FOLDER
store() {
  kill "$1"
  wait "$1"
  mkdir -p "$3"
  tar -C "$2/data" --xattrs --xattrs-include='*' --sparse -czf "$3/data.tar.gz" .
  fsfreeze --freeze "$2/data/volumes"
  cp --sparse=always "$2/volumes.ext4" "$2/disk/" || status=$?
  fsfreeze --unfreeze "$2/data/volumes"
  [ -z "${status:-}" ]
  tar -C "$2/disk" --sparse -czf "$3/volumes.tar.gz" volumes.ext4
}
