# shellcheck shell=bash
# Functions that the tiers share. .ci/run starts each tier in the root of the repository.
set -euo pipefail
shopt -s inherit_errexit
source tests/in-memory.sh

fail() {
    echo ".ci/run: $*" >&2
    exit 1
}

step() { echo "== $SECONDS s: $*"; }

failed_parts=()

# part COMMAND...: runs the command, and records a failure for check_parts. In a condition, Bash would ignore `set -e`
# within the command, so call this function only as a statement.
part() {
    local status
    step "$*"
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    set -e
    if ((status != 0)); then failed_parts+=("$* (exit status $status)"); fi
}

# Fails if any part has failed.
check_parts() {
    ((${#failed_parts[@]} == 0)) || fail "these parts failed:$(printf '\n  %s' "${failed_parts[@]}")"
}

can_be_root() { [ "$(id -u)" = 0 ] || sudo -n true 2>/dev/null; }

# as_root COMMAND...: keeps the environment, so that the command finds the caller's Rust toolchain.
as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n --preserve-env env "PATH=$PATH:/usr/sbin:/sbin" "HOME=$HOME" "$@"; fi
}

# need_debian PACKAGE...: installs those of the Debian packages that are missing.
need_debian() {
    local package missing=()
    for package; do
        if [ "$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null)" != installed ]; then
            missing+=("$package")
        fi
    done
    ((${#missing[@]})) || return 0
    local remedy="install the Debian packages ${missing[*]}"
    command -v apt-get >/dev/null || fail "apt-get is not in PATH: $remedy"
    can_be_root || fail "apt-get needs root or sudo without a password: $remedy"
    step "installing ${missing[*]}"
    # One unreachable source fails the update, although the others may have the packages. The installation decides.
    as_root apt-get update -qq || echo ".ci/run: apt-get update failed; trying the package lists that exist" >&2
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-upgrade --no-install-recommends \
        "${missing[@]}" >/dev/null || fail "apt-get failed: $remedy"
}

# need_debian_for SCRIPT...: installs the packages that the scripts list in their "# needs:" lines.
need_debian_for() {
    local packages
    packages=$(sed -n 's/^# needs: //p' "$@" | tr ' ' '\n' | sort -u)
    mapfile -t packages <<<"$packages"
    need_debian "${packages[@]}"
}

# need_program PROGRAM PACKAGE: installs the Debian package, unless the program is in PATH.
need_program() {
    command -v "$1" >/dev/null || need_debian "$2"
    command -v "$1" >/dev/null || fail "$1 is not in PATH: install the Debian package $2, or correct PATH"
}

# need_rust [COMPONENT...]: the components are clippy and rustfmt.
need_rust() {
    local component
    command -v cargo >/dev/null || fail "cargo is not in PATH: install Rust, as README.md describes"
    need_program cc gcc
    for component; do
        cargo "${component#rust}" --version >/dev/null 2>&1 || rustup component add "$component" ||
            fail "$component is missing: install this component of the Rust toolchain"
    done
}

need_python() {
    need_program python3 python3
    python3 -c 'import ensurepip' 2>/dev/null || need_debian python3-venv
}

# Puts moto and Azurite, the object stores of the backup drills, into PATH. The files in .ci/object-stores pin them.
need_object_stores() {
    local dir=$PWD/target/object-stores pins=.ci/object-stores
    need_python
    need_program npm npm
    if ! cat "$pins"/* | cmp --silent - "$dir/installed"; then
        mkdir -p "$dir"
        cp "$pins"/package{,-lock}.json "$dir"
        (cd "$dir" && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error) ||
            fail "npm could not install Azurite from $pins/package-lock.json"
        python3 -m venv "$dir/venv"
        "$dir/venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$pins/requirements.txt" ||
            fail "pip could not install moto from $pins/requirements.txt"
        mkdir -p "$dir/bin"
        ln -sf "$dir/venv/bin/moto_server" "$dir/node_modules/.bin/azurite-blob" "$dir/bin"
        cat "$pins"/* >"$dir/installed"
    fi
    PATH=$dir/bin:$PATH
}

need_drill_tools() {
    need_program git git
    need_program ip iproute2
    need_program prometheus prometheus
    need_object_stores
}

build_debug() { cargo build --workspace --lib --bins --tests --locked; }

build_release() { cargo build --release --locked -p stela-tests -p stela -p stela-nameserver-sim; }

# cargo_sql COMMAND [ARGUMENT...]: runs Cargo in the workspace of stela-sql.
cargo_sql() { cargo "$1" --manifest-path cli/sql/Cargo.toml --target-dir target/sql --locked "${@:2}"; }

build_sql() { cargo_sql build --bins --tests; }

need_package_tools() {
    can_be_root || fail "the package tests start containers: run this tier as root, or with sudo without a password"
    need_python
    need_program git git
    need_debian_for deploy/package/test deploy/container/test
}

# with_package_root COMMAND...: runs a test that builds the image. It uses the Debian root of the package test, which
# saves making a second root.
with_package_root() {
    local root
    root=$(as_root deploy/package/root systemd curl python3-venv openssh-server)
    as_root env "BASE_ROOT=$root" "$@"
}

# test_image [--long]
test_image() { with_package_root deploy/container/test "$@"; }
