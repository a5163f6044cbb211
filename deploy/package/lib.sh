# shellcheck shell=bash
# What the scripts of this directory share. Whatever could make two builds differ is fixed here.
set -euo pipefail
shopt -s inherit_errexit
repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd -P)
here=$repo/deploy/package
# The oldest glibc that the packages run with: that of Debian 11 and Ubuntu 20.04.
oldest_glibc=2.31

fail() { echo "deploy/package/${0##*/}: $*" >&2; exit 1; }

# need PROGRAM DEBIAN_PACKAGE
need() { command -v "$1" >/dev/null || fail "needs $1, from the Debian package $2"; }

# Puts these packages of tools.txt into PATH.
tools() {
    local venv=$repo/target/package-tools
    [ -e "$venv/bin/pip" ] || python3 -m venv "$venv" || fail "needs the Debian package python3-venv"
    "$venv/bin/pip" install --quiet --no-compile --disable-pip-version-check --constraint "$here/tools.txt" "$@" >&2
    PATH=$venv/bin:$PATH
}

# Prints the version of glibc that a package with these binaries has to ask for.
glibc_of() {
    { echo "$oldest_glibc"; readelf --version-info --wide "$@" | grep -oP 'Name: GLIBC_\K\d+\.\d+'; } | sort -V | tail -n 1
}

need git git
need readelf binutils
umask 022
[ -n "${SOURCE_DATE_EPOCH:-}" ] || SOURCE_DATE_EPOCH=$(git -C "$repo" log -1 --format=%ct) || fail "needs a clone by git"
export SOURCE_DATE_EPOCH LC_ALL=C.UTF-8 TZ=UTC
