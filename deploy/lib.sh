# shellcheck shell=bash
# Common functions of the scripts: settings, the hosts file, and access to the servers.

deploy_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

# Prints the flags in a file, one per line. Like --flagfile, it accepts both --name=value and --name value.
flags_of() {
    settings "$1" | sed -nE 's/^[[:space:]]+//; s/[[:space:]]+$//; s/^(--?[A-Za-z][A-Za-z0-9_-]*)[[:space:]]+/\1=/; /^[^#]/p'
}

# Prints a configuration file without its byte-order mark and carriage returns.
settings() {
    sed $'1s/^\xef\xbb\xbf//; s/\r$//' "$1"
}

die() {
    echo "${0##*/}: $*" >&2
    exit 1
}

env_file=${stela_env:-$deploy_dir/env.sh}
[[ -r $env_file && ! -d $env_file ]] || die "cannot read the settings in $env_file: correct stela_env, or unset it"
# shellcheck source=env.sh
source <(settings "$env_file")
# The file may omit settings.
: "${openmldb_bin_path=stela}" "${zk_cluster=}" "${zk_root_path=/openmldb}"
: "${stela_hosts=$deploy_dir/hosts}" "${stela_conf=$deploy_dir/conf}"

# Sets bin to the absolute path of the binary, and checks that it is Stela.
find_binary() {
    [[ -n $openmldb_bin_path ]] || die "openmldb_bin_path is empty: set it in $env_file to the stela binary"
    bin=$(command -v -- "$openmldb_bin_path") && [[ -f $bin ]] \
        || die "there is no program $openmldb_bin_path: set openmldb_bin_path in $env_file to the stela binary"
    bin=$(realpath -- "$bin")
    [[ $("$bin" --version 2>/dev/null) == stela\ * ]] \
        || die "$bin is not Stela: set openmldb_bin_path in $env_file to the stela binary"
}

# Reads the hosts file into roles, endpoints, dirs and zones.
read_hosts() {
    roles=() endpoints=() dirs=() zones=()
    [[ -r $stela_hosts ]] || die "cannot read the hosts file $stela_hosts: write one, or set stela_hosts in $env_file"
    local line section='' number=0 endpoint dir rest zone at
    while read -r line || [[ -n $line ]]; do
        number=$((number + 1))
        line=${line%%#*}
        line_error() { die "$stela_hosts, line $number: $*"; }
        read -r endpoint dir rest <<<"$line" || true
        case $endpoint in
            '') continue ;;
            '[nameserver]' | '[tablet]') section=${endpoint:1:-1} && continue ;;
            '['*) line_error "there is no section $endpoint: write [nameserver] or [tablet]" ;;
        esac
        [[ -n $section ]] || line_error "this server is in no section: write [nameserver] or [tablet] above it"
        # Servers are identified by addresses, because a name may resolve differently on another host.
        [[ $endpoint =~ ^[0-9]{1,3}(\.[0-9]{1,3}){3}:([1-9][0-9]{0,4})$ ]] \
            || line_error "$endpoint is not ip:port: write ip:port directory"
        ((BASH_REMATCH[2] < 65536)) || line_error "the port of $endpoint does not exist: it must be below 65536"
        zone=''
        if [[ $rest == zone=* ]]; then
            zone=${rest#zone=} rest=''
            [[ $zone =~ ^[A-Za-z0-9._-]{1,63}$ ]] \
                || line_error "invalid zone '$zone': it must have 1 to 63 letters, digits, '-', '_' or '.'"
        fi
        [[ $dir == /* && -z $rest ]] || line_error "write one directory after $endpoint, as an absolute path without spaces"
        dir=${dir%/}
        for at in "${!roles[@]}"; do
            [[ ${endpoints[at]} != "$endpoint" ]] || line_error "$endpoint is listed twice: each server needs its own port"
            [[ ${dirs[at]} != "$dir" || ${endpoints[at]%:*} != "${endpoint%:*}" ]] \
                || line_error "$dir already belongs to ${endpoints[at]}: each server needs its own directory"
        done
        roles+=("$section") endpoints+=("$endpoint") dirs+=("$dir") zones+=("$zone")
    done < <(settings "$stela_hosts")
    [[ " ${roles[*]} " == *' nameserver '* ]] || die "$stela_hosts names no nameserver: list them below [nameserver]"
    [[ " ${roles[*]} " == *' tablet '* ]] || die "$stela_hosts names no tablet: list them below [tablet]"
}

# Prints the nameservers in the hosts file as a comma-separated list.
nameservers_of_hosts() {
    local at list=''
    for at in "${!roles[@]}"; do
        [[ ${roles[at]} != nameserver ]] || list+=,${endpoints[at]}
    done
    echo "${list#,}"
}

# Sets `nameservers` from zk_cluster or, if that is empty, from the hosts file.
find_nameservers() {
    nameservers=$zk_cluster
    [[ -n $nameservers ]] || { read_hosts && nameservers=$(nameservers_of_hosts); }
}

# Sets `chosen` to the indexes of the given endpoints, or of all servers if none is given.
choose() {
    chosen=()
    local wanted at
    (($#)) || chosen=("${!roles[@]}")
    for wanted; do
        for at in "${!roles[@]}"; do
            [[ ${endpoints[at]} != "$wanted" ]] || { chosen+=("$at") && continue 2; }
        done
        die "$stela_hosts has no server $wanted: it has ${endpoints[*]}"
    done
}

# Locks the hosts file, so that only one script at a time starts or stops its servers. The servers do not inherit the
# lock's file descriptor, 9.
lock_hosts() {
    exec 9<"$stela_hosts"
    flock -w 3 9 || die "another start-all.sh or stop-all.sh is running for $stela_hosts: wait until it has ended"
}

is_local_host() {
    [[ $1 == 127.* || " $(hostname -I 2>/dev/null) " == *" $1 "* ]]
}

# Sets `command` to a command line that runs an action of server.sh on a server's host. The caller must supply the
# script on standard input.
build_command() {
    local at=$1 action=$2 host
    shift 2
    host=${endpoints[at]%:*}
    local words=("$action" "${roles[at]}" "${endpoints[at]}" "${dirs[at]}" "$@")
    command=(bash -s -- "${words[@]}")
    # Quoted, so that the remote shell passes the words on unchanged.
    is_local_host "$host" \
        || command=(ssh -o BatchMode=yes -o ConnectTimeout=10 "$host" "bash -s -- $(printf '%q ' "${words[@]}")")
}

# server INDEX ACTION ARG...: runs an action of server.sh for the server at this index.
server() {
    local command status=0
    build_command "$@"
    "${command[@]}" <"$deploy_dir/server.sh" 9<&- || status=$?
    ((status != 255)) || echo "${0##*/}: check that 'ssh ${endpoints[$1]%:*} true' works without a prompt" >&2
    return "$status"
}

# launch INDEX FLAG...: starts the server at this index unless it runs, without waiting. Needs `bin` and `nameservers`.
launch() {
    local at=$1 flags=()
    shift
    # The flags are passed as arguments, so that other hosts need no file. Those of the script come last and take
    # precedence.
    if [[ -r $stela_conf/${roles[at]}.flags ]]; then
        mapfile -t flags < <(flags_of "$stela_conf/${roles[at]}.flags")
    fi
    server "$at" launch "$bin" "${flags[@]}" "--nameservers=$nameservers" "--zk_root_path=$zk_root_path" "$@" \
        ${zones[at]:+"--zone=${zones[at]}"} || die "${endpoints[at]} was not started"
}

# Waits until the chosen servers are ready. Fails as soon as one of them has failed.
await_ready() {
    local command at pids=()
    for at in "${chosen[@]}"; do
        build_command "$at" ready
        "${command[@]}" <"$deploy_dir/server.sh" 9<&- &
        pids+=($!)
    done
    for at in "${pids[@]}"; do
        # Stop waiting for the others, which may be blocked by the failed server. Its message gives the cause.
        wait -n || { kill "${pids[@]}" 2>/dev/null || true; return 1; }
    done
}
