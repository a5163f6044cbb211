# shellcheck shell=bash
# Prepares a reproducible build of the workspace in the current directory.
#
# Zig compiles the C sources and links, since it can do so for an older glibc than this machine has.
command -v cargo >/dev/null || fail "needs Rust: see README.md"
tools cargo-zigbuild ziglang
target=$(rustc --print host-tuple)

# For reproducibility, ignore build settings in the environment and keep local paths out of the binaries.
unset "${!CARGO_PROFILE_@}" RUSTFLAGS RUSTC_WORKSPACE_WRAPPER CC CXX AR CPPFLAGS LDFLAGS
cargo fetch --locked --target "$target"
# The name of a registry's directory depends on its URL. If the standard library's sources are installed, rustc embeds
# their local path.
maps=("${repo:?}=/stela" "$(rustc --print sysroot)/lib/rustlib/src/rust=/rustc/$(rustc -vV | sed -n 's/^commit-hash: //p')")
for registry in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do maps+=("$registry=/crates"); done
CFLAGS=$(printf -- '-ffile-prefix-map=%q ' "${maps[@]}")
export CFLAGS CC_SHELL_ESCAPED_FLAGS=1 CARGO_INCREMENTAL=0 PYO3_NO_PYTHON=1

# encode_rustflags [RUSTC_FLAG...]: prints the value of CARGO_ENCODED_RUSTFLAGS.
encode_rustflags() {
    local flags=("${maps[@]/#/--remap-path-prefix=}" "$@")
    local IFS=$'\x1f'
    echo "${flags[*]}"
}

# export_binary BUILT OUT: copies a binary without its debug information, and checks that it is portable.
export_binary() {
    local glibc
    objcopy --strip-debug "$1" "$2"
    glibc=$(glibc_of "$2")
    [ "$glibc" = "${oldest_glibc:?}" ] || fail "$2 needs glibc $glibc, not $oldest_glibc: see readelf --dyn-syms"
    if grep -qF -e "$repo/target/" -e /registry/src/ "$2" && [ "$repo" != /stela ]; then
        fail "$2 has paths of this machine, so that another one would build other bytes: see strings"
    fi
}
