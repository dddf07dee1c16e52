#!/bin/sh
# A preStop hook that waits until the pod has no session and no connection left. It only reads from the cluster.
#
#   pre-stop.sh SERVICE PORT LOG
#
# POD_IPS has the pod's addresses, and ROCINANTE_REST the HOST:PORT of the cluster's REST API. The files authority.crt
# and token must be next to this script. Each new response is appended to LOG.
#
# An error or an unreachable cluster says nothing about the users, so only a 200 ends the wait. The deadline is the pod's
# terminationGracePeriodSeconds.
service=$1 port=$2 log=$3 directory=${0%/*}

# Prints the body of the response or curl's error, and then the status.
ask() {
    read -r token <"$directory/token"
    # Other processes can read a command line, so the token goes through a pipe.
    printf 'Authorization: Bearer %s\n' "$token" |
        curl --disable --silent --show-error --noproxy '*' --connect-timeout 3 --max-time 15 --header @- \
            --cacert "$directory/authority.crt" --write-out 'status %{http_code}' \
            --get --data-urlencode "service=$service" --data-urlencode "address=$1" \
            "https://$ROCINANTE_REST/v1/backends/safe-to-stop" 2>&1
}

IFS=,
for ip in ${POD_IPS:?}; do
    case $ip in
    *:*) address="[$ip]:$port" ;;
    *) address=$ip:$port ;;
    esac
    previous=
    while :; do
        response=$(ask "$address")
        [ "$response" = "$previous" ] || printf 'preStop: %s: %s\n' "$address" "$response" >>"$log"
        previous=$response
        [ "${response##* }" != 200 ] || break
        sleep 2
    done
done
