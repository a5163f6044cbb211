#!/usr/bin/env bash
# Moves the symbols of a binary into a separate file next to it: split-symbols.sh target/release/stela
#
# As long as PROGRAM.debug is next to the binary, crash reports and gdb show function names.
set -euo pipefail
program=${1:?usage: split-symbols.sh PROGRAM}
command -v objcopy >/dev/null || { echo "split-symbols.sh: needs objcopy, from the package binutils" >&2; exit 1; }
# A second run would overwrite the symbol file with one that has no symbols.
if readelf --sections --wide "$program" | grep -q ' \.gnu_debuglink '; then
    echo "split-symbols.sh: the symbols of $program are in a file of their own already" >&2
    exit 0
fi
objcopy --only-keep-debug "$program" "$program.debug"
# The binary may be running, so write a new file and rename it.
objcopy --strip-all --add-gnu-debuglink="$program.debug" "$program" "$program.new"
mv "$program.new" "$program"
