"""A registry at port 443 that only serves pulls, and a site at port 80. Both answer for any host name.

Usage: job_servers.py DIRECTORY. That has cert.pem, key.pem, and NAME.tar with the only layer of each image.
"""

import hashlib
import json
import platform
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

OCI = "application/vnd.oci.image"
# Many packets, since the inner bridge has a larger MTU than the vxmesh network.
PAGE = b"x" * 1_000_000

directory = Path(sys.argv[1])
by_digest = {}
by_tag = {}


def store(content, media_type):
    digest = "sha256:" + hashlib.sha256(content).hexdigest()
    by_digest[digest] = {"mediaType": media_type, "digest": digest, "size": len(content)}, content
    return by_digest[digest][0]


def add_image(archive):
    layer = store(archive.read_bytes(), f"{OCI}.layer.v1.tar")
    architecture = "arm64" if platform.machine() == "aarch64" else "amd64"
    rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
    config = {"architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs}

    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": store(json.dumps(config).encode(), f"{OCI}.config.v1+json"),
        "layers": [layer],
    }
    digest = store(json.dumps(manifest).encode(), manifest["mediaType"])["digest"]
    by_tag[f"/v2/{archive.stem}/manifests/latest"] = by_digest[digest]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self):
        print(self.headers["Host"], flush=True)
        found = by_tag.get(self.path) or by_digest.get(self.path.rpartition("/")[2])
        descriptor, content = found or (None, PAGE if self.path == "/" else b"")

        self.send_response(200 if content or self.path == "/v2/" else 404)
        if descriptor:
            self.send_header("Content-Type", descriptor["mediaType"])
            self.send_header("Docker-Content-Digest", descriptor["digest"])
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        return content


for archive in directory.glob("*.tar"):
    add_image(archive)

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(directory / "cert.pem", directory / "key.pem")
registry = ThreadingHTTPServer(("", 443), Handler)
registry.socket = tls.wrap_socket(registry.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=registry.serve_forever).start()
ThreadingHTTPServer(("", 80), Handler).serve_forever()
