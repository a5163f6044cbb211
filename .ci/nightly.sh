# shellcheck shell=bash
# The nightly tier. Each part installs and builds what it needs, so that one failure does not hide the others.
source .ci/lib.sh
CARGO_DENY_VERSION=0.19.0
ACTIONLINT_VERSION=1.7.12
PATH=$PWD/target/cargo-deny/bin:$PWD/target/actionlint/bin:$PATH

# long_drills GROUP [ARGUMENT...]: runs the long forms of a group of drills, with all of their limits.
long_drills() {
    need_drill_tools
    build_release
    target/release/stela-tests build-previous-release
    in_memory target/release/stela-tests nightly --group "$1" --dir "target/nightly/$1" --again --seeds 2 --seconds 90 \
        "${@:2}"
}

failover_drills() { long_drills failover; }
detection_drills() { long_drills detection; }
correctness_drills() { long_drills correctness --jobs 4; }
speed_drills() { long_drills speed; }

replication_simulation() {
    build_release
    target/release/stela-tests sim --seeds 4000
}

placement_simulation() {
    build_release
    target/release/stela-tests placement --seeds 10000
}

split_simulation() {
    build_release
    target/release/stela-tests sim --splits --seeds 20000
}

standby_simulation() {
    build_release
    target/release/stela-tests standby-sim
}

nameserver_simulation() {
    build_release
    in_memory target/release/stela-nameserver-sim --seeds 20000
}

planning_time() {
    build_release
    target/release/stela-tests placement --benchmark
}

# The model and crash tests of the tablet, at many times the length that `cargo test` gives them.
long_storage_tests() {
    STELA_STEPS=500000 STELA_STATES=5000 STELA_TEST_TIMEOUT=7200 \
        cargo test --workspace --locked --lib -- tests::model tests::crash --skip log::
}

fuzzing() {
    need_program c++ g++
    tests/fuzz/run
}

instruction_budget() {
    need_program python3 python3
    need_program valgrind valgrind
    build_debug
    tests/bench/cost --check
}

# build_optimized COMMIT BINARY: builds a commit with its release profile. The upgrade drills cache only debug builds.
build_optimized() {
    local dir=$PWD/target/versions/optimized
    need_program git git
    git cat-file -e "$1^{commit}" || fail "this clone lacks the commit $1: run git fetch --unshallow"

    rm -rf "$dir/source"
    mkdir -p "$dir/source"
    # With the commit's timestamps, Cargo would consider the artifacts of another commit fresh.
    git archive "$1" | tar -x -m -C "$dir/source"
    (cd "$dir/source" && cargo build --release --locked -p stela --bin stela --target-dir "$dir/build")
    mv "$dir/build/release/stela" "$2"
}

# Compares the CPU time of each kind of request with the previous release.
cpu_regression() {
    local commit previous
    commit=$(awk '/^[0-9]/ { commit = $3 } END { print commit }' tests/released/releases.txt)
    # A change of the compiler must not count as a change of the code.
    previous=target/versions/optimized/stela-$commit-$(rustc --version | cut -d ' ' -f 2)

    need_program python3 python3
    [ -x "$previous" ] || build_optimized "$commit" "$previous"
    build_release
    in_memory tests/bench/regression --before "$previous"
}

long_package_test() {
    need_package_tools
    build_debug
    build_sql
    as_root deploy/package/test --long
}

long_image_test() {
    need_package_tools
    build_debug
    build_sql
    test_image --long
}

# The packages that users get, with their own compiler settings. The other package tests assemble the debug build.
package_build() {
    need_package_tools
    as_root deploy/package/build
    as_root deploy/package/build-sql
    as_root env "STELA=$PWD/target/compiled/stela" "STELA_SQL=$PWD/target/compiled/stela-sql" deploy/package/test
}

dependency_audit() {
    if [ "$(cargo-deny --version 2>/dev/null)" != "cargo-deny $CARGO_DENY_VERSION" ]; then
        cargo install --locked --root target/cargo-deny --version "$CARGO_DENY_VERSION" cargo-deny ||
            fail "cargo install failed: put cargo-deny $CARGO_DENY_VERSION into PATH"
    fi
    cargo deny --locked check
    cargo deny --locked --manifest-path cli/sql/Cargo.toml check --config deny.toml
}

# The default tier documents only the libraries.
all_documentation() {
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items --locked
    RUSTDOCFLAGS="-D warnings" cargo_sql doc --no-deps --document-private-items
}

workflow_lint() {
    local name
    for name in "${all_parts[@]}"; do
        grep -qE "^ *parts:.* $name( |$)" .github/workflows/nightly.yml ||
            fail "no job runs the part $name: add it to .github/workflows/nightly.yml"
    done

    if [ "$(actionlint --version 2>/dev/null | head -n 1)" != "$ACTIONLINT_VERSION" ]; then
        micromamba create --quiet --yes --prefix "$PWD/target/actionlint" --channel conda-forge \
            "actionlint==$ACTIONLINT_VERSION" ||
            fail "actionlint $ACTIONLINT_VERSION is missing: put it into PATH, or install micromamba, which fetches it"
        hash -r
    fi
    actionlint .github/workflows/*.yml
}

all_parts=(
    workflow_lint all_documentation dependency_audit instruction_budget long_package_test long_image_test
    package_build long_storage_tests fuzzing replication_simulation placement_simulation split_simulation
    standby_simulation nameserver_simulation planning_time cpu_regression speed_drills failover_drills
    detection_drills correctness_drills
)
for name; do
    [[ $name != *' '* && " ${all_parts[*]} " = *" $name "* ]] ||
        fail "'$name' is not a part. The parts are: ${all_parts[*]}"
done
parts=("${all_parts[@]}")
if (($#)); then parts=("$@"); fi

need_rust clippy
for name in "${parts[@]}"; do
    part "$name"
done
check_parts
