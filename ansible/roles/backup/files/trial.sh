#!/bin/sh
# Usage: trial.sh DATA NAME OWNER COMMAND...
# Runs the restore command into a temporary directory on the disk of DATA, while the node keeps running.
set -eu
data=$1 name=$2 owner=$3
shift 3

# A node ignores .restoring, and the next restore removes it if this script is killed.
[ -d "$data" ] || data=$(dirname "$data")
trial=$data/.restoring/$name
trap 'rm -rf "$trial"; rmdir "$data/.restoring" 2>/dev/null || true' EXIT
rm -rf "$trial"
mkdir -p "$trial"
chown "$owner:$owner" "$trial"
"$@" --data-dir "$trial"
