# shellcheck shell=bash
# The packages tier: builds, installs and runs the Debian packages, the wheel, the images and the Helm chart.
source .ci/lib.sh
need_rust clippy
need_package_tools
need_debian_for deploy/helm/test

step compiling
build_debug
build_sql

part as_root deploy/package/test
part test_image
part with_package_root deploy/helm/test
check_parts
