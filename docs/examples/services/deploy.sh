set -e
owner=release-42
for backend in 10.0.0.5:8000 10.0.0.6:8000 10.0.0.7:8000; do
    rocinante backend drain "$backend" --owner "$owner" --reason upgrade --deadline 2h --wait 125m
    restart_app "$backend"
    rocinante backend enable "$backend" --owner "$owner" --wait 5m
done
