# shellcheck shell=bash
# The readiness probe of a nameserver. Without a quorum, /readyz fails on all nameservers, although they still forward
# reads and writes. A nameserver that has been ready therefore leaves the Service only if another one can take over,
# or if it reaches no tablet.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

if is_ready localhost:6527; then
    : >/run/stela/was-ready
    exit
fi

[ -e /run/stela/was-ready ] || fail "This nameserver has not joined a quorum since it started."
responds localhost:6527 /livez || fail "This nameserver does not answer."
if has_ready_nameserver; then fail "This nameserver is cut off from the quorum."; fi

# The pod does not know the number of tablets, because scaling must not restart it. The Service's name covers the rest.
tablets=$TABLET_DOMAIN:9527
for ordinal in 0 1 2; do tablets+=,$(tablet_endpoint $ordinal); done
any_responds "$tablets" /livez || fail "This nameserver reaches neither a quorum nor a tablet."
