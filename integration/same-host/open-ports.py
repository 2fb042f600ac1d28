"""Prints the ports of the shop that accept connections: open-ports.py ADDRESS [--repeat]"""

import socket
import sys
import time

PORTS = (80, 5432, 6379)


def is_open(port):
    with socket.socket() as client:
        client.settimeout(0.1)
        return client.connect_ex((sys.argv[1], port)) == 0


while True:
    print(*filter(is_open, PORTS), flush=True)
    if "--repeat" not in sys.argv:
        break
    time.sleep(0.02)
