#!/bin/sh
# Writes a flow over REST, reads it, and prints the event that watchers receive: sh first.sh [http://NODE:8001]
node=${1:-http://127.0.0.1:8001}

# Print the event as soon as the flow is written.
curl -sN --max-time 10 "$node/v1/events?types=flow" | grep -m 1 41234 &
sleep 1

curl -s --json '[{"protocol": "tcp", "source": "192.0.2.1:41234", "destination": "198.51.100.7:443",
                  "backend": "10.0.0.5:8443"}]' "$node/v1/flows"
curl -s "$node/v1/flows?address=192.0.2.1&port=41234"
wait
