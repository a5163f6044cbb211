# shellcheck shell=bash
# Machines for tests: clean Debian roots that run systemd. Machine N has the address 10.0.0.N, in a network without a
# way out, and sees the directory $work/packages as /packages.
work=$(mktemp -d)
network=stela-package-$$
machines=()

podman() {
    command podman --runtime runc --cgroup-manager cgroupfs --events-backend none --storage-driver vfs \
        --log-level error --root "$work/storage" --runroot "$work/run" --tmpdir "$work/tmp" "$@"
}

# on N COMMAND
on() { podman exec "machine$1" timeout 600 bash -euo pipefail -c "$2"; }

# says N COMMAND TEXT: the command succeeds, and prints this among other things.
says() {
    local said
    if ! said=$(on "$1" "$2" 2>&1) || [[ $said != *"$3"* ]]; then fail "machine $1: $2: expected $3, got: $said"; fi
}

# refuses N COMMAND TEXT
refuses() { says "$1" "! $2" "$3"; }

# holds N COMMAND
holds() { says "$1" "$2" ""; }

# soon N COMMAND TEXT
soon() {
    local end=$((SECONDS + 300))
    until (says "$@") 2>"$work/last"; do
        ((SECONDS < end)) || fail "$(cat "$work/last")"
        sleep 0.3
    done
}

booted() { soon "$1" 'systemctl is-active multi-user.target' active; }

new_machine() {
    machines+=("$1")
    mkdir "$work/$1"
    tar -C "$work/$1" --numeric-owner -xf "${root:?}"
    # These would take the lock of apt, or concern the kernel and the disks, which belong to the host.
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
    booted "$1"
}

end_machines() {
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

trap end_machines EXIT
mkdir "$work/packages"
ip netns add "$network"
ip -n "$network" link add switch up type bridge
