# shellcheck shell=bash disable=SC2016
# The package of stela-sql, from its installation beside a cluster to its purge.

# await_row PORT: waits until psql, in the network of the machine, reads the row.
await_row() {
    local end=$((SECONDS + 120))
    local psql=(ip netns exec "${network:?}-6" psql --no-psqlrc --no-password --tuples-only --no-align)
    until [ "$("${psql[@]}" -h 127.0.0.1 -p "$1" -d stela -c 'SELECT count(*) FROM t1' 2>"${work:?}/last")" = 1 ]; do
        ((SECONDS < end)) || fail "psql does not read the row at port $1: $(cat "$work/last")"
        sleep 0.3
    done
}

step "first query by the .deb of stela-sql"
"${here:?}/assemble-sql" --no-image --uncompressed-deb "${sql_program:?}" "$work/packages/sql" >/dev/null
new_machine 6
expect_success 6 "cd /packages/first; $(manual 'Install the Debian package')"
expect_success 6 "cd /packages/sql; sha256sum --check SHA256SUMS; $(manual 'Install the SQL server')"
await_row 5432
expect_output 6 'stat -c %U /proc/$(systemctl show --value -p MainPID stela-sql)' stela-sql
expect_output 6 'zcat /usr/share/man/man1/stela-sql.1.gz' '\-\-listen\-cert'
expect_output 6 'zcat /usr/share/man/man1/stela-sql-client.1.gz' 'stela sql ['
expect_output 6 'grep "^datafusion " /usr/share/doc/stela-sql/THIRD-PARTY-LICENSES' Apache-2.0

step "an upgrade restarts stela-sql with the operator's settings"
expect_success 6 'echo STELA_SQL_LISTEN=127.0.0.1:5433 >>/etc/stela-sql/stela-sql.conf; dpkg -i /packages/sql/*.deb'
await_row 5433

step "a purge of stela-sql leaves only the cluster"
expect_success 6 'apt-get purge -y stela-sql; ! find /etc /usr /var/lib -name "*stela-sql*" | grep -v sql-client'
expect_failure 6 'systemctl is-active stela-sql' inactive
expect_output 6 "${row:?}" 21.5
podman stop --time 0 machine6 >/dev/null
