"""Helpers for the tests of line protocol."""

import urllib.error
import urllib.request

START_NS = 1_766_200_000 * 10**9


def post(address: str, path: str, body: str = "", timeout: float = 60) -> tuple[int, str]:
    """Send a request to the first of the comma-separated servers, and return the status and the body."""
    try:
        with urllib.request.urlopen(f"http://{address.split(',')[0]}{path}", body.encode(), timeout) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
