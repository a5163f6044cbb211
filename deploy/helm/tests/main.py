"""Runs the chart's test inside the namespaces that ../test has created."""

import argparse
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from events import EVENTS, PauseError, install
from installations import INSTALLATIONS
from node import RETAINED_LOGS, Node
from scripts import check_scripts
from templates import check_rendering, check_scheduling


@contextmanager
def step(name: str) -> Iterator[None]:
    """Prints the name of a step, and its duration if it passes."""
    print(f"--  {name}")
    started = time.monotonic()
    yield
    print(f"ok  {name} ({time.monotonic() - started:.0f} s)")


def save_logs(work: Path, destination: Path) -> None:
    """Copies the logs of Kubernetes and of the pods, including deleted ones."""
    destination.mkdir(parents=True)
    for log in [*work.glob("*.log"), *RETAINED_LOGS.glob("*.log")]:
        shutil.copy(log, destination)
    print(f"The logs are in {destination}")


def main() -> None:
    """Installs the chart, and runs the selected events in their usual order."""
    names = [event.__name__ for event in [*INSTALLATIONS, *EVENTS]]
    parser = argparse.ArgumentParser(prog="deploy/helm/test")
    parser.add_argument("events", nargs="*", metavar="EVENT", help=f"any of {', '.join(names)}")
    parser.add_argument("--check-arguments", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.events) - set(names):
        parser.error(f"unknown event {min(unknown)!r}; the events are {', '.join(names)}")
    if arguments.check_arguments:
        return

    with step("scripts"):
        check_scripts()

    work = Path(os.environ["WORK"])
    selected = arguments.events or names
    pause_error = None
    try:
        with step("start Kubernetes"):
            Node(work).start(Path(os.environ["ARCHIVE"]))
        with step("templates"):
            check_rendering()
        for installation in INSTALLATIONS:
            if installation.__name__ in selected:
                with step(installation.__name__):
                    installation(work)
        if events := [event for event in EVENTS if event.__name__ in selected]:
            with step("install"):
                load = install(work)
            for event in events:
                try:
                    with step(event.__name__):
                        event(load)
                except PauseError as error:
                    print(f"FAILED  {event.__name__}: {error}")
                    pause_error = error
        if not arguments.events:
            with step("scheduling"):
                check_scheduling(work)
        if pause_error:
            raise pause_error
    except Exception:
        save_logs(work, Path(os.environ["LOGS"]))
        raise


if __name__ == "__main__":
    main()
