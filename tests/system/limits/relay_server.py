"""Answers each datagram with its own port and the sender's address, like a TURN server's relays."""

import select
import socket
import sys

if __name__ == "__main__":
    sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in sys.argv[1:]]
    for each, port in zip(sockets, sys.argv[1:], strict=True):
        each.bind(("", int(port)))
    while True:
        for each in select.select(sockets, [], [])[0]:
            _, sender = each.recvfrom(100)
            each.sendto(f"{each.getsockname()[1]} {sender[0]}".encode(), sender)
