#!/usr/bin/python3 -IS
"""Answers for the user and the group `ada`, as systemd-homed would. Returns when it listens."""
import json
import os
import socket

SERVICE = "org.example.Directory"
RECORDS = {
    "GetUserRecord": {"userName": "ada", "uid": 4711, "gid": 4711, "homeDirectory": "/home/ada", "shell": "/bin/bash"},
    "GetGroupRecord": {"groupName": "ada", "gid": 4711},
}

os.umask(0)
os.makedirs("/run/systemd/userdb", 0o755)
listener = socket.socket(socket.AF_UNIX)
listener.bind(f"/run/systemd/userdb/{SERVICE}")
listener.listen()
if os.fork():
    os._exit(0)

os.closerange(0, 3)
while True:
    with listener.accept()[0] as client:
        call = json.loads(client.recv(9999).rstrip(b"\0"))
        record = RECORDS.get(call["method"].split(".")[-1], {})
        if any(record.get(key) == value for key, value in call["parameters"].items()):
            reply = {"parameters": {"record": {"service": SERVICE, **record}}}
        else:
            reply = {"error": "io.systemd.UserDatabase.NoRecordFound"}
        client.sendall(json.dumps(reply).encode() + b"\0", socket.MSG_NOSIGNAL)
