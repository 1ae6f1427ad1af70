"""Azurite, Microsoft's emulator of Azure Blob Storage, on loopback and over HTTPS.

Every client has an explicit endpoint and a static key, so none contacts a cloud metadata service.
"""

import base64
import contextlib
import hmac
import os
import ssl
import subprocess
import time
from email.utils import formatdate
from http.client import HTTPSConnection
from urllib.parse import quote

ACCOUNT, KEY = "tester", base64.b64encode(b"a-secret-for-tests").decode()


class Server:
    """A running server."""

    def __init__(self, port, certificate):
        self._port, self._certificate = port, certificate

    def use_only(self, monkeypatch):
        """Makes this server the only one that clients know."""
        for name in [name for name in os.environ if name.startswith(("AZURE_", "IDENTITY_"))]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"https://127.0.0.1:{self._port}/{ACCOUNT}")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", KEY)
        monkeypatch.setenv("SSL_CERT_FILE", str(self._certificate))

    def put(self, path, body=b""):
        """Creates a container or a blob. Returns whether that succeeded."""
        return self._request("PUT", path, body)[0] == 201

    def get(self, path):
        """Returns the contents of a blob."""
        return self._request("GET", path, b"")[1]

    def _request(self, method, path, body):
        """Sends a request with Shared Key authorization, and returns the HTTP status and the response."""
        path, is_container = quote(f"/{ACCOUNT}{path}"), path.count("/") == 1
        headers = {"x-ms-blob-type": "BlockBlob", "x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        lines = [method, "", "", str(len(body) or ""), *[""] * 8, *map(":".join, headers.items()), f"/{ACCOUNT}{path}"]
        signed = "\n".join(lines + ["restype:container"] * is_container)
        signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed.encode(), "sha256")).decode()
        headers["authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        context = ssl.create_default_context(cafile=self._certificate)
        with contextlib.closing(HTTPSConnection("127.0.0.1", self._port, timeout=30, context=context)) as connection:
            try:
                connection.request(method, path + "?restype=container" * is_container, body, headers)
                response = connection.getresponse()
                return response.status, response.read()
            except ConnectionError:
                return None, b""


@contextlib.contextmanager
def serve(home, port):
    """Runs a server with the container `data`."""
    certificate, key = home / "certificate.pem", home / "key.pem"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", *extensions]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True, timeout=60)
    command = ["azurite-blob", "--disableTelemetry", "--inMemoryPersistence", "--silent", "--blobHost", "127.0.0.1"]
    command += ["--blobPort", str(port), "--cert", certificate, "--key", key]
    variables = {"HOME": str(home), "PATH": os.environ["PATH"], "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}
    with subprocess.Popen(command, cwd=home, env=variables) as process:
        try:
            server, deadline = Server(port, certificate), time.monotonic() + 60
            while not server.put("/data"):
                assert process.poll() is None, "Azurite exited"
                assert time.monotonic() < deadline, "Azurite did not start"
                time.sleep(0.1)
            yield server
        finally:
            process.kill()
