# shellcheck shell=bash
# Shared functions and settings of the packaging scripts. Anything that could make two builds differ is pinned here.
set -euo pipefail
shopt -s inherit_errexit
repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd -P)
here=$repo/deploy/package
# The oldest glibc that the packages support, which is the version in Debian 11 and Ubuntu 20.04.
oldest_glibc=2.31

fail() { echo "deploy/package/${0##*/}: $*" >&2; exit 1; }

# need PROGRAM DEBIAN_PACKAGE
need() { command -v "$1" >/dev/null || fail "needs $1, from the Debian package $2"; }

# Installs the given PyPI packages at the versions in tools.txt, and adds them to PATH.
tools() {
    local venv=$repo/target/package-tools
    [ -e "$venv/bin/pip" ] || python3 -m venv "$venv" || fail "needs the Debian package python3-venv"
    "$venv/bin/pip" install --quiet --no-compile --disable-pip-version-check --constraint "$here/tools.txt" "$@" >&2
    PATH=$venv/bin:$PATH
}

# Prints the minimum glibc version that a package with these binaries must require.
glibc_of() {
    { echo "$oldest_glibc"; readelf --version-info --wide "$@" | grep -oP 'Name: GLIBC_\K\d+\.\d+'; } | sort -V | tail -n 1
}

need git git
need readelf binutils
umask 022
[ -n "${SOURCE_DATE_EPOCH:-}" ] || SOURCE_DATE_EPOCH=$(git -C "$repo" log -1 --format=%ct) || fail "needs a clone by git"
export SOURCE_DATE_EPOCH LC_ALL=C.UTF-8 TZ=UTC
