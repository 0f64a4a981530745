# shellcheck shell=bash
# For the downloads of .ci/run and tests/install, which source this file.

# retry COMMAND…: runs a command up to three times, so that a mirror's brief outage fails no landing.
retry() {
    local pause
    for pause in 2 10; do
        "$@" && return
        sleep "$pause"
    done
    "$@"
}
