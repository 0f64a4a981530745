# shellcheck shell=bash
# Traefik reads Docker's API from the packaged daemon, under an allowlist and over a restart of the unit.
dockerd --data-root /run/docker-data --storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs &>/run/dockerd.log &
patiently() { for _ in {1..5}; do if eventually "$@" >/dev/null; then return; fi; done; "$@"; }
patiently docker version
tar -c -C /bin busybox | docker import - busybox
systemctl start vxmesh
vxmesh install docker >/dev/null
daemon-runs-as vxmesh
vxmesh network create proxy
patiently docker network inspect proxy

# site NAME: a web server with its name as its page and its domain.
site() {
    docker run --detach --network proxy --expose 80 --label "traefik.http.routers.$1.rule=Host(\`$1\`)" busybox \
        /busybox sh -c "echo $1 >index.html; /busybox httpd -f"
}
answers() { [[ $(curl --silent --max-time 3 --header "Host: $1" http://192.0.2.1:8000) == "$1" ]]; }

site first
docker run --detach --network proxy --label vxmesh.docker-api=read-only --label vxmesh.allow=a.test,network:proxy \
    --publish 8000:80 --volume /usr:/usr:ro --volume /usr/lib:/lib:ro --volume /usr/lib64:/lib64:ro busybox \
    /usr/local/lib/vxmesh-tests/traefik/bin/traefik --providers.docker.endpoint=tcp://127.0.0.11:2375 \
    --entryPoints.web.address=:80 --global.checkNewVersion=false
patiently answers first

(until [[ -e /run/enough ]]; do
    curl --silent --max-time 10 --output /dev/null --write-out '%{http_code}\n' --header 'Host: first' http://192.0.2.1:8000 || true
done >/run/statuses) &
client=$!
systemctl restart vxmesh
site second
patiently answers second
touch /run/enough
wait $client
grep -q 200 /run/statuses
not grep -q 404 /run/statuses
patiently vxmesh status --check
