"""Serves the directory of each name by HTTP and HTTPS, and logs the address that each request has come to."""

import http.server
import ssl
import sys
import threading


class Site(http.server.SimpleHTTPRequestHandler):
    def translate_path(self, path):
        return super().translate_path("/" + self.headers["Host"] + path)

    def log_request(self, *_):
        sys.stderr.write(f"{self.headers['Host']} {self.connection.getsockname()[0]}\n")


plain, secure = (http.server.ThreadingHTTPServer(("", port), Site) for port in (80, 443))
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
secure.socket = context.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=plain.serve_forever, daemon=True).start()
threading.Thread(target=secure.serve_forever, daemon=True).start()
print("ready", flush=True)
# The test closes this pipe, also if it is killed.
sys.stdin.read()
