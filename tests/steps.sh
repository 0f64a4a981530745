# shellcheck shell=bash
# Runs and counts the steps of .ci/run and tests/long, which source this file.

passed=0 failed=0 skipped=0 results=()
work=$(mktemp -d)
touch "$work/reports"

# step NAME COMMAND…: the command ends with the numbers of its tests, or counts as one test. Status 77 says that it
# cannot run here.
step() {
    local name=$1 start=$SECONDS status=0 numbers=(1 0 0)
    printf '\n== %s\n' "$name"
    "${@:2}" 2>&1 | tee "$work/step" || status=$?

    if [[ $(tail -n 1 "$work/step") =~ ^([0-9]+)\ passed,\ ([0-9]+)\ failed,\ ([0-9]+)\ skipped$ ]]; then
        numbers=("${BASH_REMATCH[@]:1}")
        name+=" (${BASH_REMATCH[0]})"
    elif [[ $status -eq 77 ]]; then
        numbers=(0 0 1)
        name+=": skipped: $(tail -n 1 "$work/step")"
    elif [[ $status -ne 0 ]]; then
        numbers=(0 1 0)
    fi
    ((passed += numbers[0], failed += numbers[1], skipped += numbers[2]))
    ((numbers[1] == 0)) || name+=": FAILED"
    results+=("$(printf '%5d s  %s' $((SECONDS - start)) "$name")")

    # Only the end of a long log may be kept, so the summary repeats the reports of tests/run and of `cargo test`.
    sed -nE '$d; /^(The slowest tests|failures):$/,$p' "$work/step" | tail -n 150 >>"$work/reports"
}

# in_background NAME COMMAND…: runs a command with the CPU time that the tests leave. `collect` counts it as a step.
in_background() {
    tests/idle "${@:2}" &>"$work/$1" &
    background[$!]=$1
}
background=()
# Ctrl-C does not reach a script's background jobs.
trap 'kill "${!background[@]}" 2>/dev/null; rm -rf "$work"' EXIT

collect() {
    local pid start=$SECONDS
    for pid in "${!background[@]}"; do
        wait "$pid"
        step "${background[pid]}" replay "$work/${background[pid]}" $?
        unset "background[pid]"
    done
    results+=("$(printf '%5d s  waiting for the steps in the background' $((SECONDS - start)))")
}

# replay FILE STATUS
replay() {
    cat "$1"
    return "$2"
}

summarize() {
    printf '\n'
    cat "$work/reports"
    printf '%s\n' "${results[@]}" "$passed passed, $failed failed, $skipped skipped"
    [[ $failed -eq 0 ]]
}
