# Builds test programs, and runs them from one queue. The scripts of `tests/run` use it in the root of
# the repository.
#
# A job is a line `PROGRAM [ARGUMENT...]`, and runs as one process. Each test of `cluster` is a job of its
# own, because these tests take most of the time. Every other program is one job.

TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
BUILT=$TARGET/$(rustc --print host-tuple)
LOGS=$TARGET/test-logs
SCRATCH=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$SCRATCH"' EXIT
# A line for each program: its name, its kind, its file, and the folder of its crate.
PROGRAMS=$SCRATCH/programs
# A line for each job: the numbers of its passed, failed and skipped tests.
RESULTS=$SCRATCH/results
# The name and the first panic of each failed job. The end of the output repeats them.
FAILURES=$SCRATCH/failures
touch "$RESULTS" "$FAILURES"

# Most tests wait, so more of them can run than the machine has processors. A test with daemons
# needs up to 1 GB of memory.
WORKERS=${SKEP_TEST_JOBS:-$(awk -v wanted=$((3 * $(nproc) + 2)) '/^MemAvailable:/ {
  fits = int($2 / 1200000) + 1; if (fits > 12) fits = 12; print (wanted < fits ? wanted : fits) }' /proc/meminfo)}

# Builds test programs, and lists them in PROGRAMS. Usage: build ARGUMENTS_OF_CARGO_TEST...
build() {
  local artifact='"manifest_path":"(.*)/Cargo.toml","target":\{"kind":\["([a-z]*)"\],[^}]*"name":"([^"]*)".*'
  artifact+='"test":true\},"features".*"executable":"([^"]*)"'
  cargo test --locked --no-run --message-format=json-render-diagnostics "$@" >"$SCRATCH/artifacts" || return
  sed -En "s|.*$artifact.*|\3\t\2\t\4\t\1|p" "$SCRATCH/artifacts" |
    ROOT=$(pwd -P) awk -F'\t' -v OFS='\t' '$4 != ENVIRON["ROOT"] {
      crate = substr($4, length(ENVIRON["ROOT"]) + 2); $1 = $2 == "test" ? crate ":" $1 : crate } 1' |
    sort >"$PROGRAMS"
}

# Builds the small program that the daemons put into the image skep/hello, and the client of macOS.
build_examples() {
  cargo build --locked --quiet --example hello --example client
  export SKEP_TEST_HELLO=$BUILT/debug/examples/hello
}

# Runs a program in the folder of its crate, as cargo does. Usage: start_program PROGRAM ARGUMENT...
start_program() {
  local file folder
  IFS=$'\t' read -r _ _ file folder < <(awk -v name="$1" '$1 == name' "$PROGRAMS")
  (cd "$folder" && exec "$file" "${@:2}" </dev/null)
}

# Prints the names of a program's tests, without the long ones. Usage: tests_of PROGRAM [NAME]
tests_of() {
  local all long
  all=$(start_program "$1" --list ${2:+"$2"}) && long=$(start_program "$1" --list --ignored) || return
  grep -vxFf <(echo "$long") <<<"$all" | sed -n 's/: test$//p' || true
}

# Prints the jobs for a program's tests. Usage: jobs_of PROGRAM [NAME]
jobs_of() {
  if [ "$1" = cluster ]; then tests_of "$@" | sed 's/^/cluster /'; else echo "$1${2:+ ${2// /_}}"; fi
}

# Reads the output of test programs, and prints the numbers of passed, failed and skipped tests. A
# test has been skipped if it has passed and has printed a line that begins with SKIP.
count_results() {
  awk '/^running [0-9]+ test/ { is_failure = 0 } /^failures:$/ { is_failure = 1 }
    /^---- .* stdout ----$|^test .* \.\.\. / { is_counted = 0 }
    /^SKIP/ && !is_failure && !is_counted { skipped++; is_counted = 1 }
    /^test result: / { passed += $4; failed += $6 }
    END { if (skipped > passed) skipped = passed; print passed - skipped, failed + 0, skipped + 0 }'
}

# Runs one job, records its result, and prints a line about it. Usage: run_job PROGRAM [ARGUMENT...]
run_job() {
  local log=$LOGS/${1//\//-}${2:+-${2//\//-}}.log begun=$SECONDS status=0 exact= passed failed skipped
  case $1 in
    cluster) exact=--exact ;;
    # The simulator has no time limits, so it takes only the processor time that the others leave.
    sim) renice 19 $BASHPID >/dev/null ;;
    # The tests that must run alone wait for this lock of tests/support/mod.rs.
    *) exec 8>"$BUILT/tmp/processors.lock" && flock --shared 8 ;;
  esac
  start_program "$@" $exact --show-output >"$log" 2>&1 8>&- || status=$?
  read -r passed failed skipped < <(count_results <"$log")
  # A program that crashes prints no result. A test that has been renamed does not run.
  grep -q '^test result: ' "$log" && [[ -z $exact || $((passed + skipped)) -gt 0 ]] || status=1
  [[ $failed -gt 0 || $status -eq 0 ]] || failed=1
  echo "$passed $failed $skipped" >>"$RESULTS"
  {
    flock 9
    if [ "$failed" -gt 0 ]; then
      printf 'FAILED %4d s  %s (the whole output is in %s)\n' $((SECONDS - begun)) "$*" "$log"
      if grep -qx failures: "$log"; then sed -n '/^failures:$/,$p' "$log"; else tail -n 60 "$log"; fi
      { echo "FAILED $*"; grep -m1 -B8 -A4 ' panicked at ' "$log" | cut -c1-900; } >>"$FAILURES"
    else
      printf 'ok     %4d s  %s%s\n' $((SECONDS - begun)) "$*" "$([ -n "$exact" ] || echo " ($passed tests)")"
    fi
    grep '^SKIP' "$log" | sort -u | sed 's/^/               /'
  } 9>"$SCRATCH/output"
}

# Reads jobs, and sorts them as tests/runner/order says.
sort_jobs() {
  awk 'NR == FNR { if ($0 == "*") others = NR; else if (!/^(#|$)/) ranks[$0] = NR; next }
    { rank = others; for (prefix in ranks) if (index($0, prefix) == 1) rank = ranks[prefix]; print rank "\t" $0 }
    ' tests/runner/order - | sort -s -n -k1,1 | cut -f2
}

# Reads jobs, and runs them.
run_jobs() {
  mkdir -p "$LOGS" "$BUILT/tmp"
  export BUILT FAILURES LOGS PROGRAMS RESULTS SCRATCH RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 1))}
  export -f start_program count_results run_job
  echo "tests/run: the programs were ready after $SECONDS s"
  sort_jobs | tr '\n' '\0' | xargs -0 -r -n 1 -P "$WORKERS" bash -c 'set -f; run_job $0'
}

# Runs `cargo test` with the arguments of the user, and records its results.
run_cargo_test() {
  local status=0 flags=(--show-output)
  [[ " $* " == *' -- '* ]] || flags=(-- --show-output)
  RUST_TEST_THREADS=${RUST_TEST_THREADS:-$WORKERS} cargo test "$@" "${flags[@]}" 2>&1 | tee "$SCRATCH/log" || status=1
  count_results <"$SCRATCH/log" | awk -v status=$status '{ print $1, ($2 ? $2 : status), $3 }' >>"$RESULTS"
}

# Prints the numbers of all tests. Fails if a test has failed, or if none has run.
summarize() {
  cat "$FAILURES"
  awk -v seconds=$SECONDS '{ passed += $1; failed += $2; skipped += $3 } END {
    if (passed + failed + skipped == 0) print "tests/run: no test has such a name; see tests/run --help"
    printf "tests/run has taken %d min %d s.\n", seconds / 60, seconds % 60
    printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped
    exit (failed > 0 || passed + skipped == 0) }' "$RESULTS"
}
