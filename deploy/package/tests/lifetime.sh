# shellcheck shell=bash disable=SC2016
# The long test, which runs after the short one, covers the life of a cluster from bootstrap to purge.
units='stela-nameserver stela-tablet'
list=10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527
set_list() { expect_success "$1" "sed -i 's/^NAMESERVERS=.*/NAMESERVERS=$2/' /etc/stela/cluster.conf"; }
serves() {
    await_output "$1" "curl -fsS 10.0.0.$1:6527/readyz && curl -fsS 10.0.0.$1:9527/readyz" ''
    await_output "$1" "curl -sS '10.0.0.$1:9527/tables/t1/rows?key=roof'" 21.5
    await_output "$1" "stela ns-client --nameservers=$list --interactive=false --cmd='showtable t1' >/tmp/replicas
        grep -q '10.0.0.$1:9527.* yes ' /tmp/replicas; ! grep ' no ' /tmp/replicas" ''
}

step "the same bytes from two assemblies, as of a later commit"
SOURCE_DATE_EPOCH=$((SOURCE_DATE_EPOCH + 60))
assemble next
(umask 077 && TZ=Asia/Tokyo COLUMNS=50 assemble again)
diff "${work:?}"/packages/{next,again}/SHA256SUMS

step "a single nameserver that has lost its disk founds no cluster"
expect_success 8 'rm -r /var/lib/stela/nameserver'
expect_failure 8 stela-bootstrap 'has data of a cluster'
expect_success 8 "systemctl start $units"
await_output 8 'journalctl -u stela-nameserver' 'the directory is empty and no group takes it in'
step "beginning anew, after wrong settings"
expect_success 8 "systemctl stop $units; rm -r /var/lib/stela/*"
set_list 8 10.0.0.8
expect_failure 8 stela-bootstrap 'write NAMESERVERS as host:port'
set_list 8 $list
expect_failure 8 stela-bootstrap 'is an address of this machine'
set_list 8 eight:6527
expect_success 8 'echo 10.0.0.8 eight >>/etc/hosts; echo --no_such_flag >>/etc/stela/nameserver.flags'
expect_failure 8 stela-bootstrap no_such_flag
expect_output 8 'sed -i /no_such_flag/d /etc/stela/nameserver.flags; stela-bootstrap' http://eight:6527/console
expect_success 8 'apt-get purge -y stela'

step "three machines become a cluster, by one line each"
for n in 1 2 3; do
    new_machine $n
    expect_success $n 'apt-get install -y /packages/first/*.deb'
    expect_failure $n "systemctl is-active $units" inactive
    set_list $n $list
    if [ $n = 3 ]; then expect_output $n stela-bootstrap 'is ready'; else expect_success $n 'stela-bootstrap --no-wait'; fi
done
expect_success 1 "curl -fsS -d '{\"name\":\"t1\"}' 10.0.0.1:6527/tables"
expect_success 1 "curl -fsS -d '{\"key\":\"roof\",\"value\":\"21.5\"}' 10.0.0.1:6527/tables/t1/rows"

step "an upgrade restarts the servers, and keeps rows and settings"
for n in 1 2 3; do
    serves $n
    expect_success $n 'apt-get install -y /packages/next/*.deb'
    serves $n
    expect_success $n 'for role in nameserver tablet; do
        process=/proc/$(systemctl show --value -p MainPID stela-$role)
        [ "$(runuser -u stela readlink $process/exe)" = /usr/bin/stela ]
        if grep bootstrap $process/cmdline; then exit 1; fi
    done'
done

step "a reboot"
podman restart --time 120 machine1 >/dev/null
await_boot 1
serves 1

step "removal keeps rows and settings"
for n in 1 2 3; do
    expect_success $n 'apt-get remove -y stela; test ! -e /usr/bin/stela'
    expect_failure $n "systemctl is-active $units" inactive
done
for n in 1 2 3; do expect_success $n 'apt-get install -y /packages/next/*.deb'; done
for n in 1 2 3; do serves $n; done

step "a purge deletes them, and the empty machine returns to its cluster"
expect_success 3 'apt-get purge -y stela; ! find /etc /usr /var/lib -name "*stela*" | grep .'
expect_success 3 'apt-get install -y /packages/next/*.deb'
set_list 3 $list
expect_success 3 "systemctl enable --now $units"
serves 3

step "a machine with only a tablet"
expect_success 8 'apt-get install -y /packages/next/*.deb; echo ADDRESS=10.0.0.8 >>/etc/stela/cluster.conf'
set_list 8 $list
expect_success 8 'systemctl enable --now stela-tablet'
await_output 8 "stela ns-client --nameservers=$list --interactive=false --cmd=showtablet | grep 10.0.0.8:9527" kHealthy
