# shellcheck shell=bash
# The packages tier: builds, installs and runs the Debian package, the wheel and the image.
source .ci/lib.sh
need_rust clippy
need_package_tools

step compiling
build_debug

part as_root deploy/package/test
part test_image
check_parts
