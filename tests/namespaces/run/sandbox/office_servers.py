#!/usr/bin/python3 -IS
"""Returns when two servers listen at localhost.

Port 9100 resets each connection in the middle of its answer. Port 3128 is a proxy that asks for ada's password, keeps
the connection after a 407 as squid does, and plays all sites itself.
"""
import base64, os, socket, struct, threading


def read_head(stream):
    return b"".join(iter(lambda: stream.readline() or b"\r\n", b"\r\n"))


def abort(client):
    client.sendall(b"HTTP/1.0 200 OK\r\n\r\nhalf\n")
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def aborting_server(client, stream):
    read_head(stream)
    abort(client)


def proxy(client, stream):
    is_tunnel = False
    while head := read_head(stream):
        if not is_tunnel and base64.b64encode(b"ada:secret") not in head:
            body = b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n" if b"chunked" in head else b"Content-Length: 2\r\n\r\nno"
            client.sendall(b'HTTP/1.1 407 Who\r\nProxy-Authenticate: Basic realm="office"\r\n' + body)
        elif head.startswith(b"CONNECT"):
            is_tunnel = True
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        elif b"/abort" in head:
            return abort(client)
        else:
            return client.sendall(b"HTTP/1.0 200 OK\r\n\r\nproxied\n")


def serve(listener, handler):
    while True:
        with listener.accept()[0] as client, client.makefile("rb") as stream:
            try:
                handler(client, stream)
            except ConnectionError:
                pass


servers = [(socket.create_server(("127.0.0.1", port)), it) for port, it in [(9100, aborting_server), (3128, proxy)]]
if os.fork() == 0:
    os.closerange(0, 3)
    threading.Thread(target=serve, args=servers[0]).start()
    serve(*servers[1])
