"""Runs commands and waits for conditions."""

import functools
import json
import subprocess
from collections.abc import Callable
from typing import Any

import harness

POLL_INTERVAL_SECONDS = 1


class CommandError(Exception):
    """A command exited with an error. The message contains its output."""


def run(*command: object, stdin: str = "") -> str:
    """Returns the standard output of a command that must succeed."""
    words = [str(word) for word in command]
    result = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise CommandError(f"{' '.join(words)} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def expect_error(text: str, action: Callable[[], object]) -> str:
    """Checks that the action's command fails, and that its output contains the text. Returns the output."""
    try:
        action()
    except CommandError as error:
        output = str(error).partition("\n")[2]
        assert text in output, f"expected {text!r} in: {error}"
        return output
    raise AssertionError(f"the command succeeded, but should have failed with {text!r}")


# A failed command or connection counts as false, because pods and the API server may still be starting.
wait_until = functools.partial(
    harness.wait_until, timeout_seconds=300, interval_seconds=POLL_INTERVAL_SECONDS, retry_on=(CommandError, OSError)
)


def apply(*objects: dict[str, Any]) -> None:
    """Creates or updates Kubernetes objects."""
    run("kubectl", "apply", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def manifest(kind: str, name: str, namespace: str = "default", **fields: Any) -> dict[str, Any]:
    """Returns an object of the core API group. Kubernetes ignores the namespace of cluster-scoped kinds."""
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}
