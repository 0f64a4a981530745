# shellcheck shell=bash
# The daemon, in the sandbox of its unit, finds a label of Podman that is not in force.
for directory in /var/lib /var/tmp /dev/shm; do mount -t tmpfs none $directory; done
install -D -t /etc/vxmesh /usr/local/share/doc/vxmesh/vxmesh.toml
if [[ -n ${VXMESH_TEST_USER-} ]]; then echo "user = \"$VXMESH_TEST_USER\"" >>/etc/vxmesh/vxmesh.toml; fi
# CNI plug-ins go there, and changes to /opt would outlive this machine.
mount -t tmpfs none /opt
cd /

mkdir -p /etc/containers
cat >/etc/containers/containers.conf <<'END'
[containers]
default_ulimits = []
log_driver = "k8s-file"
pids_limit = 0
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
END
install -D "$(command -v busybox)" /run/image/bin/sleep
tar -C /run/image -c . | podman import --quiet - sleeper

# The script's own time limit ends this wait.
await-problem() {
    until vxmesh status --json | grep "\"$1\"" >/dev/null; do sleep 0.25; done
}

systemctl daemon-reload
systemctl start vxmesh
systemctl is-active podman.socket
systemctl stop podman.socket podman.service
vxmesh install podman web </dev/null
podman run --detach --name shop --network web sleeper /bin/sleep 999 </dev/null
podman run --detach --network container:shop --label vxmesh.allow=example.org sleeper /bin/sleep 999 </dev/null
await-problem podman_labels_unchecked
vxmesh status --json | grep -i 'read-only file system'

systemctl start podman.socket
await-problem label_not_in_force
vxmesh status --json | not grep podman_labels_unchecked
