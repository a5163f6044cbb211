# shellcheck shell=bash
# Test machines are clean Debian containers that run systemd. Machine N has the address 10.0.0.N in an isolated network,
# and mounts $work/packages at /packages.
work=$(mktemp -d)
network=stela-package-$$
machines=()

podman() {
    command podman --runtime runc --cgroup-manager cgroupfs --events-backend none --storage-driver vfs \
        --log-level error --root "$work/storage" --runroot "$work/run" --tmpdir "$work/tmp" "$@"
}

# on N COMMAND: runs the command on machine N.
on() { podman exec "machine$1" timeout 600 bash -euo pipefail -c "$2"; }

# expect_output N COMMAND TEXT: the command must succeed, and its output must contain TEXT.
expect_output() {
    local output
    if ! output=$(on "$1" "$2" 2>&1) || [[ $output != *"$3"* ]]; then fail "machine $1: $2: expected $3, got: $output"; fi
}

# expect_failure N COMMAND TEXT: the command must fail, and its output must contain TEXT.
expect_failure() { expect_output "$1" "! $2" "$3"; }

# expect_success N COMMAND: the command must succeed.
expect_success() { expect_output "$1" "$2" ""; }

# await_output N COMMAND TEXT: retries expect_output for up to 300 s.
await_output() {
    local end=$((SECONDS + 300))
    until (expect_output "$@") 2>"$work/last"; do
        ((SECONDS < end)) || fail "$(cat "$work/last")"
        sleep 0.3
    done
}

await_boot() { await_output "$1" 'systemctl is-active multi-user.target' active; }

new_machine() {
    machines+=("$1")
    mkdir "$work/$1"
    tar -C "$work/$1" --numeric-owner -xf "${root:?}"
    # Mask the units that would take the apt lock or touch the host's kernel and disks.
    for unit in {apt-daily,apt-daily-upgrade,e2scrub_all,fstrim}.timer {systemd-binfmt,systemd-sysctl,e2scrub_reap}.service; do
        ln -s /dev/null "$work/$1/etc/systemd/system/$unit"
    done
    ip netns add "$network-$1"
    ip -n "$network" link add "to$1" up master switch type veth peer name eth0 netns "$network-$1"
    ip -n "$network-$1" address add "10.0.0.$1/24" dev eth0
    ip -n "$network-$1" link set eth0 up
    ip -n "$network-$1" link set lo up
    # Without SYS_ADMIN, systemd would ignore ProtectSystem and the like.
    podman run --detach --name "machine$1" --systemd always --cap-add SYS_ADMIN --http-proxy=false \
        --network "ns:/run/netns/$network-$1" --dns none --ulimit nofile=1024:1024 --ulimit nproc=1024:1024 \
        --volume "$work/packages:/packages:ro" --rootfs "$work/$1" /lib/systemd/systemd >/dev/null
    await_boot "$1"
}

remove_machines() {
    local status=$? n
    set +e
    for n in "${machines[@]}"; do
        [ $status = 0 ] || on "$n" 'journalctl --no-pager --lines=25 --unit="stela-*"' >&2
        podman rm --force --time 0 "machine$n" >/dev/null
        ip netns delete "$network-$n"
    done
    ip netns delete "$network"
    rm -rf --one-file-system "$work"
}

trap remove_machines EXIT
mkdir "$work/packages"
ip netns add "$network"
ip -n "$network" link add switch up type bridge
