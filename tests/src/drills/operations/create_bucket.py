"""Creates a bucket in a store that a drill has started: s3 URL BUCKET, or azure URL CONTAINER ACCOUNT KEY."""

import base64
import hmac
import sys
import urllib.request
from email.utils import formatdate

RETENTION = b"""<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>
<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"""


def put(url: str, headers: dict[str, str], body: bytes | None = None) -> None:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(urllib.request.Request(url, body, headers, method="PUT"), timeout=60).close()


def s3(url: str, bucket: str) -> None:
    put(f"{url}/{bucket}", {"x-amz-bucket-object-lock-enabled": "true"})
    put(f"{url}/{bucket}?object-lock", {"Content-Type": "application/xml"}, RETENTION)


def azure(url: str, container: str, account: str, key: str) -> None:
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
    signed_headers = "".join(f"{name}:{value}\n" for name, value in headers.items())
    # The eleven standard headers that Shared Key authorization signs are all empty.
    signed = "PUT" + "\n" * 12 + f"{signed_headers}/{account}/{account}/{container}\nrestype:container"
    signature = base64.b64encode(hmac.digest(base64.b64decode(key), signed.encode(), "sha256")).decode()
    put(f"{url}/{account}/{container}?restype=container", headers | {"Authorization": f"SharedKey {account}:{signature}"})


if sys.argv[1] == "s3":
    s3(*sys.argv[2:])
else:
    azure(*sys.argv[2:])
