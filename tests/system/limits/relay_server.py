"""Answers each client with its own port and the client's address, like a TURN server's relays."""

import contextlib
import select
import socket
import sys


def answer(server: socket.socket) -> None:
    port = server.getsockname()[1]
    if server.type is socket.SOCK_DGRAM:
        _, sender = server.recvfrom(100)
        server.sendto(f"{port} {sender[0]}".encode(), sender)
        return
    connection, sender = server.accept()
    with connection:
        connection.recv(100)
        connection.sendall(f"{port} {sender[0]}".encode())


if __name__ == "__main__":
    sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in sys.argv[1:]]
    for each, number in zip(sockets, sys.argv[1:], strict=True):
        each.bind(("", int(number)))
    sockets += [socket.create_server(("", int(number))) for number in sys.argv[1:]]
    while True:
        for each in select.select(sockets, [], [])[0]:
            with contextlib.suppress(OSError):
                answer(each)
