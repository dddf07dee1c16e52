#!/bin/sh
# Downloads one version of the package from a signed apt repository, without root.
#
# Usage: download_from_apt.sh 'URL SUITE COMPONENT' KEY_FILE VERSION ARCHITECTURE DESTINATION
#
# apt verifies the signature and the checksums. It runs with a private configuration and state, so the control machine's
# sources, keys and hooks are ignored; only the logins in /etc/apt/auth.conf.d are used.
set -eu
source=$1 key=$2 version=$3 architecture=$4 destination=$5

mkdir -p "$(dirname "$destination")"
work=$(mktemp -d "$destination.XXXXXX")
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/empty" "$work/lists/partial" "$work/cache" "$work/download"
: >"$work/status"

# apt distinguishes an ASCII-armored key from a binary one by the file name.
keyring=$work/key.gpg
if grep -q -e '-----BEGIN PGP' "$key"; then keyring=$work/key.asc; fi
cp "$key" "$keyring"

echo "deb [signed-by=$keyring] $source" >"$work/sources.list"
cat >"$work/apt.conf" <<CONF
Dir::Etc::Main "/dev/null";
Dir::Etc::Parts "$work/empty";
Dir::Etc::SourceList "$work/sources.list";
Dir::Etc::SourceParts "$work/empty";
Dir::Etc::Preferences "/dev/null";
Dir::Etc::PreferencesParts "$work/empty";
Dir::State::Lists "$work/lists";
Dir::State::status "$work/status";
Dir::Cache "$work/cache";
APT::Architecture "$architecture";
APT::Architectures { "$architecture"; };
APT::Sandbox::User "$(id -un)";
APT::Update::Error-Mode "any";
Acquire::Languages "none";
CONF

export APT_CONFIG="$work/apt.conf"
apt-get --quiet update
cd "$work/download"
if ! apt-get --quiet download "rocinante=$version"; then
    echo "The repository has these versions: $(apt-cache madison rocinante | cut -d '|' -f 2 | xargs)" >&2
    exit 1
fi
mv ./*.deb "$destination"
