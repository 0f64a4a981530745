# shellcheck shell=bash
# Runs and counts the steps of .ci/run and tests/long, which source this file.

passed=0 failed=0 skipped=0 results=()
work=$(mktemp -d)
touch "$work/reports"
# The process of each step that runs in the background, by the step's name.
declare -A background
# Ctrl-C does not reach a script's background jobs.
trap 'kill -- "${background[@]/#/-}" 2>/dev/null; rm -rf "$work"' EXIT

# step NAME COMMAND…: the command ends with the numbers of its tests, or counts as one test. Status 77 says that it
# cannot run here, for the reason in its last line.
step() {
    local status=0
    printf '\n== %s\n' "$1"
    timed "$work/$1.times" "${@:2}" | tee "$work/$1" || status=$?
    count_step "$1" $status
}

# in_background NAME COMMAND…: starts a step that `collect` waits for.
in_background() {
    # With job control, it gets a process group that can be killed as a whole.
    set -m
    timed "$work/$1.times" "${@:2}" >"$work/$1" &
    set +m
    background[$1]=$!
}

# collect NAME…: waits for steps in the background, and prints their output.
collect() {
    local name status
    for name in "$@"; do
        printf '\n== %s\n' "$name"
        status=0
        wait "${background[$name]}" || status=$?
        unset "background[$name]"
        cat "$work/$name"
        count_step "$name" $status
    done
}

# timed FILE COMMAND…: writes the command's seconds by the clock, in user space and in the kernel to the file.
timed() {
    local TIMEFORMAT='%0R %0U %0S'
    { time "${@:2}" 2>&1; } 2>"$1"
}

# count_step NAME STATUS: adds a finished step to the summary.
count_step() {
    local name=$1 status=$2 output=$work/$1 numbers=(1 0 0) result=$1 last refused wall user kernel
    last=$(tail -n 1 "$output")

    # Only the end of a long log may be kept, so the summary repeats the reports of tests/install, of tests/run and of
    # `cargo test`.
    grep '^MISSING: ' "$output" >>"$work/reports"
    sed -nE '$d; /^(The slowest tests|failures):$/,$p' "$output" | tail -n 150 >>"$work/reports"

    if [[ $last =~ ^([0-9]+)\ passed,\ ([0-9]+)\ failed,\ ([0-9]+)\ skipped$ ]]; then
        numbers=("${BASH_REMATCH[@]:1}")
        result+=" ($last)"
    elif [[ $status -eq 77 ]]; then
        numbers=(0 0 1)
        result+=": skipped: $last"
        echo "SKIPPED: ${name//: / }: $last" >>"$output"
    elif [[ $status -ne 0 ]]; then
        numbers=(0 1 0)
    fi

    # tests/run has counted its own refused skips as failures.
    if ((numbers[1] == 0)); then
        refused=$(tests/refuse-skips <"$output" | tee --append "$work/reports" | wc -l)
        ((numbers[1] += refused, numbers[2] -= refused))
    fi

    ((passed += numbers[0], failed += numbers[1], skipped += numbers[2]))
    ((numbers[1] == 0)) || result+=": FAILED"
    read -r wall user kernel < <(tail -n 1 "$output.times")
    results+=("$(printf '%8d %8d  %s' "$wall" $((user + kernel)) "$result")")
}

summarize() {
    printf '\n'
    cat "$work/reports"
    printf '\n%8s %8s\n' "wall [s]" "CPU [s]"
    printf '%s\n' "${results[@]}"
    printf '%8d %8s  in all; steps overlap, and the CPU time leaves out servers such as dockerd\n' $SECONDS ""
    echo "$passed passed, $failed failed, $skipped skipped"
    [[ $failed -eq 0 ]]
}
