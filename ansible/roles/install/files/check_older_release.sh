#!/bin/sh
# Checks that an older release accepts this host's configuration files: check_older_release.sh PACKAGE [CONFIG]
# CONFIG is the cluster configuration that the rollback will install.
# Prints that release's errors, and exits with 1 if there are any.
set -eu

package=$1
tree=$(mktemp --directory "$(dirname "$package")/check.XXXXXX")
trap 'rm -rf "$tree"' EXIT
dpkg-deb --extract "$package" "$tree"
# The package's virtual environment refers to its libraries by an absolute path.
sed --in-place "s|^/|$tree/|" "$tree"/opt/rocinante/lib/python3.*/site-packages/rocinante.pth

status=0
check_older() {
    "$tree/opt/rocinante/bin/python3" -I "$tree/usr/bin/rocinante" "$@" >/dev/null || status=1
}

check() {
    file=/etc/rocinante/$1
    shift
    # A file that the installed release rejects too is no reason to prevent a rollback.
    if [ -e "$file" ] && rocinante "$@" "$file" >/dev/null 2>&1; then
        check_older "$@" "$file"
    fi
}

if [ -n "${2:-}" ]; then
    check_older config check "$2"
else
    check rocinante.yaml config check
fi
check access.yaml access check
check services.yaml proxy check --services
# shellcheck disable=SC2046  # the options are split as by systemd, because an older agent lacks --return-address
check gateway-services.yaml agent conntrack $(sed -n 's/^CONNTRACK_OPTIONS=//p' /etc/default/rocinante-conntrack 2>/dev/null) check
check director-services.yaml proxy check --services
check limits.yaml agent ratelimit check
exit $status
