"""A headless Chromium, driven over the HTTP protocol of chromedriver."""

import base64
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
CONDITION_TIMEOUT_S = 15.0  # The timeout applies to each condition separately.


def missing() -> list[str]:
    """Returns the required binaries that are not installed."""
    return [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]


class Page:
    """A tab of the browser."""

    def __init__(self, session: str) -> None:
        """Wraps the chromedriver session whose URL is `session`."""
        self._session = session

    def _call(self, path: str, **body: Any) -> Any:
        return _post(f"{self._session}/{path}", body)

    def open(self, url: str) -> None:
        """Loads a page."""
        self._call("url", url=url)

    def run(self, script: str) -> Any:
        """Runs a script and returns its result."""
        return self._call("execute/sync", script=script, args=[])

    def wait(self, expression: str) -> Any:
        """Waits until an expression is true, and returns its value."""
        deadline = time.monotonic() + CONDITION_TIMEOUT_S
        while time.monotonic() < deadline:
            if value := self.run(f"return {expression}"):
                return value
            time.sleep(0.05)
        text = self.run("return document.body.innerText")
        raise AssertionError(f"not true within {CONDITION_TIMEOUT_S} s: {expression}\nThe page says:\n{text[:1000]}")

    def look(self, width: int, scheme: str) -> None:
        """Sets the window width and the preferred colour scheme (light or dark)."""
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        self._devtools("Emulation.setDeviceMetricsOverride", size)
        self._devtools("Emulation.setScrollbarsHidden", {"hidden": True})
        feature = {"name": "prefers-color-scheme", "value": scheme}
        self._devtools("Emulation.setEmulatedMedia", {"features": [feature]})

    def save(self, path: Path) -> None:
        """Saves a screenshot of the full page."""
        shot = self._devtools("Page.captureScreenshot", {"captureBeyondViewport": True})
        path.write_bytes(base64.b64decode(shot["data"]))

    def _devtools(self, command: str, parameters: dict[str, Any]) -> Any:
        return self._call("goog/cdp/execute", cmd=command, params=parameters)


@contextmanager
def browser() -> Iterator[Page]:
    """Starts Chromium with an empty profile, and stops it on exit."""
    flags = FLAGS + (["--no-sandbox"] if os.getuid() == 0 else [])
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        driver = subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True)
        try:
            assert driver.stdout is not None
            started = (re.search(r"successfully on port (\d+)", line) for line in driver.stdout)
            port = next(found.group(1) for found in started if found)
            options = {"binary": shutil.which("chromium"), "args": [*flags, f"--user-data-dir={profile}"]}
            capabilities = {"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}}
            driver_url = f"http://127.0.0.1:{port}/session"
            session = f"{driver_url}/{_post(driver_url, capabilities)['sessionId']}"
            try:
                yield Page(session)
            finally:
                urllib.request.urlopen(urllib.request.Request(session, method="DELETE")).close()
        finally:
            driver.terminate()
            driver.communicate()


def _post(url: str, body: dict[str, Any]) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.load(response)["value"]
