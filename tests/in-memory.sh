# shellcheck shell=bash
# in_memory COMMAND...: runs the command with TMPDIR in /dev/shm, unless TMPDIR is set or less than 8 GiB are free there.
#
# A shared disk may stall for seconds, and a cluster then rightly takes a replica for failed. The durability tests
# simulate power loss without a disk.
in_memory() {
    # Some tests execute files in TMPDIR.
    if [ -n "${TMPDIR-}" ] || [ ! -w /dev/shm ] || grep -qE '^[^ ]+ /dev/shm .*noexec' /proc/mounts ||
        (($(df --output=avail -BG /dev/shm | tr -dc 0-9) < 8)); then
        "$@"
        return
    fi

    (
        TMPDIR=$(mktemp -d /dev/shm/stela-tests-XXXX) || exit
        export TMPDIR
        chmod 1777 "$TMPDIR"

        # A failed test leaves its data for inspection. Anything else would only occupy memory.
        trap 'if (($? == 0)); then rm -rf "$TMPDIR"; else rmdir --ignore-fail-on-non-empty "$TMPDIR"; fi' EXIT
        # The signal is raised again, because Bash continues a script whose command has merely exited.
        for signal in HUP INT TERM; do
            # shellcheck disable=SC2064
            trap "trap - EXIT $signal; rm -rf \"\$TMPDIR\"; kill -$signal \$BASHPID" "$signal"
        done

        "$@"
    )
}
