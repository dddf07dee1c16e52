#!/bin/sh
# Writes a flow over REST, reads it, and prints the event that watchers receive: sh first.sh [http://NODE:8001]
# A cluster with a secret needs https://, a token with `flows: write`, and its CA:
#   export ROCINANTE_TOKEN=...; rocinante secret ca > ca.crt; export ROCINANTE_CACERT=ca.crt
set -e
node=${1:-http://127.0.0.1:8001}

# The token goes through standard input, because other users can see a command's arguments.
credentials() {
    [ -z "$ROCINANTE_TOKEN" ] || printf 'header = "Authorization: Bearer %s"\nproto = "=https"\n' "$ROCINANTE_TOKEN"
}
call() { credentials | curl --config - --silent --show-error --fail-with-body ${ROCINANTE_CACERT:+--cacert "$ROCINANTE_CACERT"} "$@"; }

written=$(call --json '[{"protocol": "tcp", "source": "192.0.2.1:41234", "destination": "198.51.100.7:443",
                         "backend": "10.0.0.5:8443"}]' "$node/v1/flows")
echo "$written"
call "$node/v1/flows?address=192.0.2.1&port=41234"

# Watch from just before that write. The stream does not end by itself.
index=$(echo "$written" | sed 's/.*"index": *\([0-9]*\).*/\1/')
call --no-buffer --max-time 3 "$node/v1/events?types=flow&from_index=$((index - 1))" 2>/dev/null | grep -m 1 41234
