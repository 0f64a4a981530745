#!/bin/bash
# Plays the registries of Python and npm, and a git host, by HTTPS and SSH. Run it in the user's home.
set -e
names=DNS:pypi.org,DNS:files.pythonhosted.org,DNS:registry.npmjs.org,DNS:github.com
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mock -addext "subjectAltName=$names" \
    -keyout key.pem -out ca.pem 2>/dev/null

mkdir -p www/simple/demo demo-1.0.dist-info package .ssh
printf 'Metadata-Version: 2.1\nName: demo\nVersion: 1.0\n' >demo-1.0.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >demo-1.0.dist-info/WHEEL
touch demo-1.0.dist-info/RECORD demo.py
wheel=demo-1.0-py3-none-any.whl
python3 -m zipfile --create www/$wheel demo.py demo-1.0.dist-info
echo "<!DOCTYPE html><a href=\"https://files.pythonhosted.org/$wheel\">$wheel</a>" >www/simple/demo/index.html

echo '{"name": "demo", "version": "1.0.0"}' >package/package.json
tar -czf www/demo.tgz package
echo '{"name": "demo", "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0":
    {"name": "demo", "version": "1.0.0", "dist": {"tarball": "https://registry.npmjs.org/demo.tgz"}}}}' >www/demo

git init --quiet www/repo
git -C www/repo -c user.name=demo -c user.email=demo@example.org commit --quiet --allow-empty --message demo
git -C www/repo update-server-info

ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
cp .ssh/id_ed25519.pub .ssh/authorized_keys
dropbearkey -t ed25519 -f host-key &>/dev/null
dropbear -F -E -s -r host-key -P pid 2>dropbear.log &
exec python3 -c '
import http.server, os, ssl
server = http.server.ThreadingHTTPServer(("", 443), http.server.SimpleHTTPRequestHandler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("ca.pem", "key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
os.chdir("www")
server.serve_forever()
' 2>https.log
