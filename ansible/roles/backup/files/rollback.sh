#!/bin/sh
# Usage: rollback.sh DATA LINEAGE keep|discard
# Undoes a complete or interrupted `rocinante snapshot restore --force --lineage LINEAGE`, and prints `lineage=WORD` if
# DATA then holds a node's data. `keep` moves the restored data aside instead of deleting it.
#
# The file RESTORING has the format of rocinante/storage/directory_replacement.py. So if this script is interrupted, no node
# starts on the partial directory, and another rollback or restore continues from there.
set -eu
data=$1 lineage=$2 restored=$3
moving='moving the old contents to'
[ -d "$data" ] || exit 0
cd "$data"

stored_lineage() { sed -n 's/^ *"lineage": "\(.*\)",\{0,1\}$/\1/p' identity.json; }
record() { printf '%s\n%s' "$1" "$aside" >.RESTORING && sync .RESTORING && mv .RESTORING RESTORING && sync .; }
contents() {
    directory=$1
    shift
    find "$directory" -mindepth 1 -maxdepth 1 ! -name LOCK ! -name lost+found ! -name 'before-*' \
        ! -name .restoring ! -name .loading ! -name RESTORING ! -name .RESTORING "$@"
}

step='' aside=''
if [ -e RESTORING ]; then
    step=$(sed -n 1p RESTORING) aside=$(sed -n 2p RESTORING)
elif [ -e identity.json ] && [ "$(stored_lineage)" = "$lineage" ]; then
    step='the old contents are in'
    for candidate in "before-$lineage" "$data.before-$lineage"; do
        [ ! -d "$candidate" ] || aside=$candidate
    done
fi

if [ -n "$step" ]; then
    [ -e LOCK ] || { touch LOCK && chown --reference=. LOCK; }
    exec 9<LOCK
    flock --nonblock 9 || { echo "$data is in use by another process" >&2; exit 1; }
    if [ "$step" != "$moving" ]; then
        record "$step"
        if [ "$restored" = keep ]; then
            mkdir -p -m 0700 "before-rollback-$lineage"
            contents . -exec mv -t "before-rollback-$lineage" {} +
        else
            contents . -exec rm -rf {} +
        fi
        record "$moving"
    fi
    if [ -d "$aside" ]; then
        contents "$aside" -exec mv -t . {} +
        sync "$aside" .
    fi
    rm RESTORING
    sync .
    rmdir "$aside" 2>/dev/null || true
fi
[ ! -e identity.json ] || echo "lineage=$(stored_lineage)"
