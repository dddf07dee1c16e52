#!/bin/sh
# Usage: measure.sh DATA SCRATCH
# Prints, as JSON, the free space for a restore and the size of the node's current state.
set -eu
data=$1 scratch=$2

existing() {
    path=$1
    while [ ! -e "$path" ]; do path=$(dirname "$path"); done
    printf %s "$path"
}
free_bytes() { df --output=avail --block-size=1 "$(existing "$1")" | tail -n 1; }
device() { stat --dereference --format=%d "$(existing "$1")"; }

shared=false
[ "$(device "$data")" != "$(device "$scratch")" ] || shared=true
state=$(du --summarize --total --bytes "$data/snapshots" "$data/keys" 2>/dev/null | tail -n 1 | cut -f 1)
printf '{"data": %s, "scratch": %s, "shared": %s, "state": %s}\n' \
    "$(free_bytes "$data")" "$(free_bytes "$scratch")" "$shared" "$state"
