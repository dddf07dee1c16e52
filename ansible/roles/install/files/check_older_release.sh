#!/bin/sh
# Checks that an older release accepts this host's configuration files: check_older_release.sh PACKAGE
# Prints that release's errors, and exits with 1 if there are any.
set -eu

package=$1
tree=$(mktemp --directory "$(dirname "$package")/check.XXXXXX")
trap 'rm -rf "$tree"' EXIT
dpkg-deb --extract "$package" "$tree"
# The package of 0.11 refers to its libraries by an absolute path. Later ones use a relative one.
sed --in-place "s|^/|$tree/|" "$tree"/opt/rocinante/lib/python3.*/site-packages/rocinante.pth

status=0
check() {
    file=/etc/rocinante/$1
    shift
    # A file that the installed release rejects too is no reason to prevent a rollback.
    if [ -e "$file" ] && rocinante "$@" "$file" >/dev/null 2>&1; then
        "$tree/opt/rocinante/bin/python3" -I "$tree/usr/bin/rocinante" "$@" "$file" >/dev/null || status=1
    fi
}

check rocinante.yaml config check
check access.yaml access check
check services.yaml proxy check --services
# shellcheck disable=SC2046  # the options are split as by systemd, because an older agent may lack one
check gateway-services.yaml agent conntrack $(sed -n 's/^CONNTRACK_OPTIONS=//p' /etc/default/rocinante-conntrack 2>/dev/null) check
check director-services.yaml proxy check --services
check limits.yaml agent ratelimit check
exit $status
