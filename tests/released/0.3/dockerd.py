"""A stand-in for a dockerd without containers, for stopped_cluster.rs: python3 dockerd.py ANSWERS.json

It repeats the answers that record-swarm has got from a real dockerd. A swarm's own state could not be kept instead,
because its certificates expire.
"""

import json
import re
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingUnixStreamServer
from urllib.parse import parse_qs, urlsplit

with open(sys.argv[1]) as file:
    ANSWERS = {"/_ping": "OK", "/containers/json": [], "/tasks": []} | json.load(file)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        path = re.sub(r"^/v1\.\d+", "", url.path)
        filters = json.loads(parse_qs(url.query).get("filters", ["{}"])[0])

        self.send_response(200 if path in ANSWERS or path == "/events" else 404)
        self.end_headers()
        if path == "/events":
            # No event comes until the daemon hangs up.
            self.rfile.read()
            return

        answer = ANSWERS.get(path, {"message": "not found"})
        if path == "/networks" and "driver" in filters:
            answer = [network for network in answer if network["Driver"] in filters["driver"]]
        self.wfile.write(json.dumps(answer).encode())

    def address_string(self):
        return "vxmesh"


ThreadingUnixStreamServer("/run/docker.sock", Handler).serve_forever()
