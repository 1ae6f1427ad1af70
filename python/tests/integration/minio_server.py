"""A MinIO server on loopback, for the tests and for `bench/capped.py`.

Every client has an explicit endpoint and static credentials, so none contacts a cloud metadata service.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

USER, SECRET = "tester", "a-secret-for-tests"


def client_variables(address: str) -> dict[str, str]:
    """Returns the environment variables of a client. It must have no others that start with `AWS_`."""
    credentials = {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": SECRET}
    return {"AWS_ENDPOINT_URL": f"http://{address}", "AWS_ALLOW_HTTP": "true", **credentials}


def use_only(address: str, monkeypatch: Any) -> None:
    """Makes the server at `address` the only store that clients know, through pytest's `monkeypatch`."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in client_variables(address).items():
        monkeypatch.setenv(name, value)


def put(address: str, path: str, body: bytes = b"") -> int | None:
    """Creates a bucket or an object, and returns the HTTP status."""
    return request(address, "PUT", path, body)[0]


def request(address: str, method: str, path: str, body: bytes = b"") -> tuple[int | None, bytes]:
    """Sends a request in AWS Signature Version 4, and returns the HTTP status and the response."""
    path, now = quote(path), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    digest, scope = hashlib.sha256(body).hexdigest(), f"{now[:8]}/us-east-1/s3/aws4_request"
    headers = {"host": address, "x-amz-content-sha256": digest, "x-amz-date": now}
    names = ";".join(headers)
    signed = "\n".join([method, path, "", *(f"{name}:{value}" for name, value in headers.items()), "", names, digest])
    key = f"AWS4{SECRET}".encode()
    for part in [
        *scope.split("/"),
        f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(signed.encode()).hexdigest()}",
    ]:
        key = hmac.digest(key, part.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={USER}/{scope},SignedHeaders={names},Signature={key.hex()}"
    connection = HTTPConnection(address, timeout=30)
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()
    except ConnectionError:
        return None, b""
    finally:
        connection.close()


@contextlib.contextmanager
def serve(program: str, home: Path, port: int = 0, host: str = "127.0.0.1") -> Iterator[str]:
    """Runs a server with the bucket `data` in the directory `home`, and yields its address. Port 0 is any free port."""
    with socket.create_server((host, port)) as listener:
        address = f"{host}:{listener.getsockname()[1]}"
    settings = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    command = [program, "server", "--quiet", "--address", address, str(home / "disk")]
    with subprocess.Popen(command, env={"HOME": str(home), "PATH": os.environ["PATH"], **settings}) as server:
        try:
            deadline = time.monotonic() + 60
            while put(address, "/data") != 200:
                assert server.poll() is None, "MinIO exited"
                assert time.monotonic() < deadline, "MinIO did not start"
                time.sleep(0.1)
            yield address
        finally:
            server.kill()
