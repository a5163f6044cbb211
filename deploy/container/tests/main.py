"""Runs the cases, inside the namespaces that ../test makes."""

import argparse
import sys
import time
import traceback

import engine
import events
import image

SHORT = [image.first_row, image.wrong_settings, image.first_query]
LONG = [
    *SHORT,
    image.single_ends_with_a_server,
    image.health_follows_settings,
    image.health_with_tls_and_logins,
    image.demo,
    events.late_names,
    events.other_addresses,
    events.swapped_tablets,
    events.swapped_nameservers,
    events.ordered_restarts,
    events.evictions,
    events.lost_tablet_volume,
    events.lost_nameserver_volume,
    events.all_nameserver_volumes_lost,
    events.compose,
]


def main() -> int:
    """Returns the number of cases that failed."""
    known = {case.__name__: case for case in LONG}
    parser = argparse.ArgumentParser("deploy/container/test")
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--list", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("case", nargs="*")
    args = parser.parse_args()
    if not set(args.case) <= set(known):
        parser.error(f"the cases are {', '.join(known)}")
    cases = [known[name] for name in args.case] or (LONG if args.long else SHORT)
    if args.list:
        print(*(case.__name__ for case in cases))
        return 0
    engine.prepare()
    failed = 0
    for case in cases:
        started = time.monotonic()
        try:
            case()
            print(f"ok  {case.__name__} ({time.monotonic() - started:.0f} s)")
        except Exception:
            failed += 1
            print(f"FAILED  {case.__name__}\n{traceback.format_exc()}")
            for name in engine.podman("ps", "--all", "--format={{.Names}}").split():
                print(f"--- {name}", *engine.logs(name).splitlines()[-12:], sep="\n")
        finally:
            engine.clear()
    return failed


if __name__ == "__main__":
    sys.exit(main())
