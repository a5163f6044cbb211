# shellcheck shell=bash
# The clients tier: Java, Feast, line protocol, the gRPC example, object stores, and the console in a browser.
source .ci/lib.sh
need_rust clippy
need_python
need_program javac default-jdk-headless
need_program chromium chromium
need_program chromedriver chromium-driver
need_debian nginx
need_debian_for client/java/test proto/example/run python/influx_tests/run
need_object_stores

step compiling
build_debug

# The workspace enables features of the Rust client that an application does not.
part cargo clippy --locked --package stela-client -- --deny warnings
part in_memory client/java/test
part in_memory python/feast_tests/run
part in_memory python/influx_tests/run
part in_memory .ci/with-cluster proto/example/test
part in_memory target/debug/stela-tests drill backup-s3 --untimed --rounds 2
part in_memory target/debug/stela-tests drill backup-azure --untimed --rounds 2
part tests/console/run
part in_memory .ci/with-cluster tests/console/run
check_parts
