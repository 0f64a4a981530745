# shellcheck shell=bash
# The steps of a test in VMs. A script that sources this file defines `fail`, and `output`, a file for a step's output.

# An emulated CPU on a busy machine is very slow.
STEP_TIMEOUT=600

# step WHAT COMMAND…: the command must succeed at the first attempt.
step() {
    "${@:2}" &>"${output:?}" || fail "$1: $(cat "$output")"
    echo "ok after $SECONDS s: $1"
}

# await WHAT COMMAND…: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + STEP_TIMEOUT))
    until "${@:2}" &>"$output"; do
        [[ $SECONDS -lt $deadline ]] || fail "$1: $(cat "$output")"
        sleep 2
    done
    echo "ok after $SECONDS s: $1"
}

# prints PATTERN COMMAND…
prints() {
    local printed
    printed=$("${@:2}")
    echo "$printed"
    # `status` wraps its sentences.
    tr -s ' \n' ' ' <<<"$printed" | grep --extended-regexp "$1"
}
