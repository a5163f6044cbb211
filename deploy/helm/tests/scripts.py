"""Runs the chart's scripts against faults that are hard to cause on Kubernetes. Needs neither a cluster nor root."""

import json
import os
import re
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from shell import expect_error, run

SCRIPTS = Path(__file__).resolve().parent.parent / "stela/scripts"
POD_PATHS = re.compile(r"/etc/stela|/var/run|/run/stela")
TABLETS = [f"stela-tablet-{ordinal}.tablets:9527" for ordinal in range(3)]
DRAIN = f"stela ops scalein --endpoints {TABLETS[2]}"
FOREVER = 1_000_000

# These functions are appended to lib.sh, where they replace the clock and everything that opens a connection.
FAKES = r"""
# Unsetting SECONDS detaches it from the real clock. A background job ends at its first sleep.
unset SECONDS
SECONDS=0
sleep() {
    ((BASHPID == $$)) || exit 0
    (((SECONDS += $1) < 120)) || fail "The script still runs after $SECONDS simulated seconds."
}

# The pod is deleted when the sidecar waits for that, and its background jobs have ended.
wait() {
    builtin wait
    if ((BASHPID == $$)); then echo "wait for deletion" >>calls && is_deleted=1; fi
}

# This replaces `timeout 10 openssl s_client`. An outage starts with the deletion.
timeout() {
    local status=$API_STATUS
    cat >/dev/null
    if ((${is_deleted:-0} && SECONDS < OUTAGE_SECONDS)); then status=$OUTAGE_STATUS; fi
    printf 'HTTP/1.0 %s Fake\r\n\r\n{"spec":%s}' "$status" "$SCALE_SPEC"
}

responds() { [[ " $RESPONDING " == *" $1$2 "* ]]; }

stela() {
    echo "stela $*" >>calls
    case $* in
        *--cmd=showtablet) cat tablets.json ;;
        "ops list"* | "user list"*) echo '[]' ;;
        "ops scalein"*--dry-run | "access on") ;;
        "ops scalein"*) cp drained.json tablets.json ;;
        "ops ok-to-stop"*) echo "$STOP_ANSWER" ;;
        "access show"*) echo "[{\"login\":\"$LOGIN\"}]" ;;
        "user add"*) echo "$USER_ADD_ERROR" >&2 && return 1 ;;
        *) fail "The command has no fake: stela $*" ;;
    esac
}
"""

ENVIRONMENT = {
    # The chart and the kubelet set these variables.
    "ADMIN_USER": "root",
    "BOOTSTRAPPED_AT": "earlier",
    "KUBERNETES_SERVICE_HOST": "unused",
    "KUBERNETES_SERVICE_PORT": 0,
    "NAMESPACE": "db",
    "POD_NAME": "stela-tablet-2",
    "RELEASE_NAME": "stela",
    "STELA_NAMESERVERS": "peer:6527",
    "TABLET_DOMAIN": "tablets",
    "TABLET_REPLICAS": 3,
    "ZONE_LABEL": "",
    # These variables control the fakes. By default, the pod is surplus.
    "API_STATUS": 200,
    "OUTAGE_SECONDS": 0,
    "RESPONDING": "peer:6527/livez peer:6527/readyz",
    "SCALE_SPEC": '{"replicas":2}',
    "STOP_ANSWER": "ok to stop",
    "USER_ADD_ERROR": "this cluster is a standby and rejects writes",
}


class Pod:
    """A directory with copies of the scripts, whose absolute paths point into that directory."""

    def __init__(self, root: Path) -> None:
        """Creates the pod's files, and the list of tablets before and after a drain of the last one."""
        self.root = root
        for script in SCRIPTS.glob("*.sh"):
            source = POD_PATHS.sub(r".\g<0>", script.read_text())
            self.write(script.name, source + FAKES if script.name == "lib.sh" else source)
        self.write("etc/stela/admin/password", "fake")
        self.write("var/run/secrets/kubernetes.io/serviceaccount/token", "fake")
        (root / "run/stela").mkdir(parents=True)

        tablets = [{"endpoint": endpoint, "replicas": 2, "leaving": False} for endpoint in TABLETS]
        self.write("tablets.json", json.dumps(tablets, separators=(",", ":")))
        tablets[-1].update(replicas=0, leaving=True)
        self.write("drained.json", json.dumps(tablets, separators=(",", ":")))

    def write(self, name: str, text: str) -> None:
        """Writes a file of the pod."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def run(self, *command: str, **overrides: object) -> list[str]:
        """Runs a script that must succeed, and returns the calls that the fakes recorded."""
        self.write("calls", "")
        environment = {"PATH": os.environ["PATH"], **ENVIRONMENT, **overrides}
        variables = [f"{name}={value}" for name, value in environment.items()]
        run("env", "--ignore-environment", f"--chdir={self.root}", *variables, "timeout", 20, "bash", *command)
        return (self.root / "calls").read_text().splitlines()


def sidecar_outlasts_api_outage(pod: Pod) -> None:
    """A surplus tablet is drained even if the outage exceeds the sidecar's minimum wait."""
    assert DRAIN in pod.run("leave.sh", OUTAGE_STATUS=429, OUTAGE_SECONDS=90)


def sidecar_ignores_brief_denial(pod: Pod) -> None:
    """A starting API server that denies the token is not mistaken for an uninstallation."""
    assert DRAIN in pod.run("leave.sh", OUTAGE_STATUS=401, OUTAGE_SECONDS=5)


def sidecar_stops_after_uninstallation(pod: Pod) -> None:
    """The sidecar ends if its token, its role, the StatefulSet or all nameservers are gone."""
    for status in (401, 403, 404):
        assert DRAIN not in pod.run("leave.sh", OUTAGE_STATUS=status, OUTAGE_SECONDS=FOREVER)
    assert DRAIN not in pod.run("leave.sh", OUTAGE_STATUS=503, OUTAGE_SECONDS=FOREVER, RESPONDING="")


def sidecar_stops_if_api_never_answered(pod: Pod) -> None:
    """An API that has always failed does not hold the pod for its whole grace period."""
    assert DRAIN not in pod.run("leave.sh", API_STATUS=503, OUTAGE_STATUS=503, OUTAGE_SECONDS=FOREVER)


def sidecar_survives_sandbox_restart(pod: Pod) -> None:
    """The file that the previous sandbox's preStop hook created does not count as a deletion."""
    pod.write("run/stela/deleted", "")
    pod.run("prepare.sh", "tablet")
    assert "wait for deletion" in pod.run("run/stela/leave.sh", SCALE_SPEC='{"replicas":3}')


def deleted_pod_waits_while_it_is_needed(pod: Pod) -> None:
    """Both kinds of server wait for `ok-to-stop`, unless the answer is yes or the whole cluster is stopping."""

    def waits(script: str, size: int, answer: str) -> bool:
        scale = json.dumps({"replicas": size}, separators=(",", ":"))
        calls = pod.run(script, SCALE_SPEC=scale, STOP_ANSWER=answer, STELA_ENDPOINT="own:6527")
        return any("ok-to-stop" in call and call.endswith("--wait") for call in calls)

    for script in ("leave.sh", "stop-nameserver.sh"):
        assert waits(script, 3, "not ok to stop"), script
        assert not waits(script, 3, "ok to stop"), script
    assert not waits("leave.sh", 0, "not ok to stop")


def cut_off_nameserver_is_unready(pod: Pod) -> None:
    """Without a quorum, a nameserver stays ready only while it reaches a tablet."""
    probe = partial(pod.run, "ready.sh")
    probe(RESPONDING="localhost:6527/readyz")
    probe(RESPONDING=f"localhost:6527/livez {TABLETS[1]}/livez")
    expect_error("neither a quorum nor a tablet", lambda: probe(RESPONDING="localhost:6527/livez"))


def configure_ends_on_standby(pod: Pod) -> None:
    """A standby that was added with --users rejects the administrator. The hook ignores only that error."""
    configure = partial(pod.run, "configure.sh")
    assert "stela user add root --role admin" not in configure(LOGIN="required")
    assert "stela access on" in configure(LOGIN="not required")
    expect_error("still runs", lambda: configure(LOGIN="not required", USER_ADD_ERROR="no nameserver leads"))


def resume_keeps_tablets_with_replicas(pod: Pod) -> None:
    """An upgrade from 0 tablets may omit a stopped tablet only if that has been drained."""
    resume = partial(pod.run, "drain.sh", SCALE_SPEC="{}")
    resume(TABLET_REPLICAS=3)
    expect_error(f"{TABLETS[2]} has replicas", lambda: resume(TABLET_REPLICAS=2))

    (pod.root / "drained.json").replace(pod.root / "tablets.json")
    resume(TABLET_REPLICAS=2)


CASES = [
    sidecar_outlasts_api_outage,
    sidecar_ignores_brief_denial,
    sidecar_stops_after_uninstallation,
    sidecar_stops_if_api_never_answered,
    sidecar_survives_sandbox_restart,
    deleted_pod_waits_while_it_is_needed,
    cut_off_nameserver_is_unready,
    configure_ends_on_standby,
    resume_keeps_tablets_with_replicas,
]


def check_scripts() -> None:
    """Runs each case in a new pod."""
    for case in CASES:
        with TemporaryDirectory() as directory:
            case(Pod(Path(directory)))


if __name__ == "__main__":
    check_scripts()
