# shellcheck shell=bash disable=SC2016
# Drills and a rolling restart on three machines. The hook controls the first one directly, and the others through ssh.

step "three machines for drills"
for n in 11 12 13; do
    new_machine $n
    expect_success $n 'apt-get install -y /packages/first/*.deb
        echo NAMESERVERS=10.0.0.11:6527,10.0.0.12:6527,10.0.0.13:6527 >/etc/stela/cluster.conf
        stela-bootstrap --no-wait'
done
public_key=$(on 11 'mkdir -p /root/.ssh; cd /root/.ssh; echo StrictHostKeyChecking accept-new >config
    ssh-keygen -q -t ed25519 -N "" -f id_ed25519; cat id_ed25519.pub')
for n in 12 13; do
    expect_success $n "mkdir -p /root/.ssh; echo '$public_key' >/root/.ssh/authorized_keys"
    await_output 11 "ssh -o BatchMode=yes 10.0.0.$n echo connected" connected
done
await_output 11 'curl --fail-early -fsS 10.0.0.{11,12,13}:{6527,9527}/readyz' ok
await_output 11 'stela ns-client --strict-exit --cmd="confset default_min_insync majority"' ok
expect_success 11 'printf "create own 0 3 3\nput own roof 1 21.5\n" | stela ns-client --strict-exit'

hook='--hook /usr/share/stela/hooks/systemd --yes'
for scenario in rolling-restart kill-tablet; do
    step "drill $scenario under systemd"
    expect_output 11 "stela drill $scenario --nameservers 10.0.0.11:6527 --cluster openmldb $hook" "PASS $scenario"
done
expect_output 13 'journalctl -u stela-tablet' 'status=9/KILL'

step "a rolling restart applies a changed flag"
expect_success 13 'echo --zone=rack3 >>/etc/stela/tablet.flags'
expect_output 11 "stela cluster restart $hook" '6 servers restarted'
expect_output 11 'stela cluster placement' rack3
expect_output 11 'stela ns-client --strict-exit --cmd="get own roof 1"' 21.5

step "the hook spares a unit that is not the named server"
expect_failure 11 '/usr/share/stela/hooks/systemd kill tablet 10.0.0.11:6527' 'is not the process of stela-tablet'
expect_output 11 'systemctl is-active stela-tablet' active

step "a temporary cluster, although cluster.conf names another"
expect_output 11 'stela drill kill-all' 'on a temporary cluster'
podman stop --time 0 machine11 machine12 machine13 >/dev/null
