#!/usr/bin/env bash
# Sets up the environment for the Makefile's targets. Requires only Python 3.15, make and git.
#
#   bootstrap.sh run        .venv with the runtime dependencies (requirements.lock) and the `rocinante` command; compiles the modules of rocinante/compiled.py
#   bootstrap.sh dev        like run, plus the test and lint dependencies (requirements-dev.lock)
#   bootstrap.sh compiler   a C compiler and Python's header files, which the packages must be built with
#   bootstrap.sh add LOCK   the packages of this lock file, added to the existing .venv
#   bootstrap.sh apt-test   the Debian packages of packaging/apt-test.txt; with `fast`, only those of `make test`
#   bootstrap.sh apt NAME…  these Debian packages
#
# A second run only compares a stamp (lock files, pyproject.toml, path, Python version). A broken or incomplete .venv is
# recreated. Debian packages are installed only as root, and their services are neither started nor enabled.
# The interpreter is that of .python-version. PYTHON=… names one that is not in PATH, or a later release.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin # Debian omits these for ordinary users
venv=.venv
logs=.deps
required=$(<.python-version)

report() { printf '%s\n' "$*" >&2; }
# Reports the progress of the first setup, which takes about a minute.
step() { report "step $1 of 3: $2"; }
die() { report "error: $*"; exit 1; }

# Runs a command, and prints its output only if it fails.
quietly() {
    local log="$logs/last-command.log"
    "$@" >"$log" 2>&1 </dev/null 9>&- && return 0
    report "failed: $*"
    tail -n 40 "$log" >&2
    return 1
}

# Runs a command that installs packages, and prevents Debian from enabling and starting their services, because the tests
# start their own. Services that exist already keep their state.
without_services() (
    presets=(/run/systemd/{system,user}-preset/00-rocinante-bootstrap-$$.preset)
    trap 'rm -f "${presets[@]}"' EXIT
    for preset in "${presets[@]}"; do
        mkdir -p "${preset%/*}"
        echo 'disable *' >"$preset"
    done
    # systemctl ignores requests to start a unit when it is offline. Without systemd, no service belongs to runlevel 1.
    SYSTEMD_OFFLINE=1 RUNLEVEL=1 NEEDRESTART_SUSPEND=1 "$@"
)

apt_install() {
    [ "$(id -u)" = 0 ] || die "please install as root: apt-get install $*"
    command -v apt-get >/dev/null || die "please install the equivalents of these Debian packages: $*"
    report "installing with apt, without starting or enabling any service: $*"
    export DEBIAN_FRONTEND=noninteractive
    quietly apt-get -q update || report "apt-get update failed; using the existing package lists"
    quietly without_services apt-get -q -y -o Dpkg::Use-Pty=0 install --no-install-recommends "$@"
}

is_supported() { "$1" -c "import sys; sys.exit(sys.version_info < (${required/./, }))" 2>/dev/null; }

find_python() {
    local candidate candidates=${PYTHON:-python$required python3}
    for candidate in $candidates; do
        if is_supported "$candidate"; then
            command -v "$candidate"
            return
        fi
    done
    die "Rocinante needs Python $required (tried ${candidates/ / and }): install it with \`uv python install $required\`, or set PYTHON to its path"
}

# Checks that .venv works and uses the requested Python, if any.
usable() {
    local version='import pip, sys; print(sys.version)'
    is_supported "$venv/bin/python" || return 1
    [ "$("$venv/bin/python" -c "$version" 2>/dev/null || echo broken)" = \
        "$("${PYTHON:-$venv/bin/python}" -c "${version/pip, /}" 2>/dev/null)" ]
}

create_venv() {
    local python version
    python=$(find_python)
    version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    "$python" -c 'import ensurepip, venv' 2>/dev/null || apt_install "python$version-venv"
    step 1 "creating $venv with Python $version"
    rm -rf "$venv"
    quietly "$python" -m venv "$venv"
}

# Prints the package with the header files of .venv's Python, if they are missing.
missing_python_headers() {
    "$venv/bin/python" -c 'import os, sys, sysconfig
if not os.path.exists(sysconfig.get_path("include") + "/Python.h"):
    print("python%d.%d-dev" % sys.version_info[:2])'
}

# plyvel has no wheel, so it is compiled during its installation.
ensure_compiler() {
    local missing compiler=${CXX:-g++}
    mapfile -t missing < <(missing_python_headers)
    command -v "${compiler%% *}" >/dev/null || missing+=(g++)
    # The compiler also finds headers outside /usr/include.
    [ -e /usr/include/leveldb/db.h ] || $compiler ${CPPFLAGS:-} -E -x c++ - <<<'#include <leveldb/db.h>' &>/dev/null ||
        missing+=(libleveldb-dev)
    [ ${#missing[@]} != 0 ] || return 0
    report "plyvel, the binding to LevelDB, must be compiled"
    apt_install "${missing[@]}"
}

install_packages() {
    step 2 "installing the $(grep -c '^[^# ].*==' "$1") packages of $1"
    quietly packaging/install-lock.sh "$venv/bin/python" "$1" && step 3 "installing the command $venv/bin/rocinante" &&
        quietly "$venv/bin/python" -m pip --disable-pip-version-check --no-input \
            install --no-deps --no-build-isolation --editable . &&
        quietly "$venv/bin/python" -m pip check
}

# molecule runs Ansible's commands by name. Patch .venv/bin/molecule to find them in its own directory, even if .venv is
# not activated.
patch_molecule_path() {
    local program=$venv/bin/molecule
    [ -f "$program" ] && ! grep -q 'environ\["PATH"\]' "$program" || return 0
    sed -i '/^import sys$/a import os\nos.environ["PATH"] = os.path.dirname(os.path.abspath(sys.argv[0])) + ":" + os.environ.get("PATH", "") + ":/usr/sbin:/sbin"' "$program"
}

# Brings the modules of rocinante/compiled.py up to date. Without a compiler, they run interpreted.
compile_modules() { "$venv/bin/python" -P packaging/extensions.py; }
can_compile() { "$venv/bin/python" -P packaging/extensions.py --can-compile; }

stamp_of() {
    { echo "$PWD"; "$venv/bin/python" -VV; cat requirements.lock "$1" pyproject.toml; } | sha256sum
}

install_environment() {
    local profile=$1 lock=$2 existed=yes
    usable || { create_venv; existed=no; }
    if [ "$(cat "$venv/.stamp-$profile" 2>/dev/null)" = "$(stamp_of "$lock")" ]; then
        return
    fi
    ensure_compiler
    rm -f "$venv"/.stamp-*
    if ! install_packages "$lock"; then
        [ $existed = yes ] || die "the packages of $lock could not be installed"
        report "recreating $venv"
        create_venv
        install_packages "$lock" || die "the packages of $lock could not be installed"
    fi
    # Otherwise the nodes of `make run`, or the workers of `make test`, would all compile the same files at once.
    "$venv/bin/python" -m compileall -qq -j 0 rocinante || true
    # The development dependencies include the runtime dependencies.
    stamp_of requirements.lock >"$venv/.stamp-run"
    stamp_of "$lock" >"$venv/.stamp-$profile"
}

set_up() {
    install_environment "$@"
    compile_modules
}

# Installs the missing test tools if it can. Otherwise pytest skips their tests, and names the packages at the end.
apt_test() {
    local selection=$1 package tool tests only_on missing=() id
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || return 0
    id=$(. /etc/os-release && echo "$ID")
    while read -r package tool tests only_on; do
        [ -n "$package" ] || continue
        [ "$selection" = all ] || [ "$tests" = "$selection" ] || continue
        [ -z "$only_on" ] || [ "$only_on" = "$id" ] || continue
        command -v "$tool" >/dev/null || [[ $tool = /* && -e $tool ]] || missing+=("$package")
    done < <(sed 's/#.*//' packaging/apt-test.txt)
    [ ${#missing[@]} = 0 ] || apt_install "${missing[@]}"
}

apt_packages() {
    local package missing=()
    for package in "$@"; do
        [ "$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} = 0 ] || apt_install "${missing[@]}"
}

mkdir -p "$logs"
exec 9>"$logs/lock"
flock 9
case ${1:-} in
run) set_up run requirements.lock ;;
dev) set_up dev requirements-dev.lock ;;
compiler)
    can_compile || apt_install gcc libc6-dev $(missing_python_headers)
    can_compile || die "${CC:-the C compiler} cannot compile modules for $("$venv/bin/python" -VV)"
    compile_modules
    ;;
add)
    quietly packaging/install-lock.sh "$venv/bin/python" "${2:?which lock file?}"
    patch_molecule_path
    ;;
apt-test) apt_test "${2:-all}" ;;
apt) apt_packages "${@:2}" ;;
*) die "usage: $0 run|dev|compiler|add LOCK|apt-test [fast]|apt NAME…" ;;
esac
