#!/usr/bin/env python3
"""Run a backup through the gRPC API and wait for it, following failovers.

Prints the snapshot ID. Exits with 0 if the backup succeeded, 3 if it is partial, and 1 otherwise.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
from holdfast.v1 import control_pb2, control_pb2_grpc, types_pb2

from ids import to_text

# Seconds without any response after which the script gives up.
OUTAGE_LIMIT = 300
CALL_TIMEOUT = 30
RETRY_PAUSE = 0.5
# Keepalive pings detect a controller whose host has failed without closing the connection.
CHANNEL_OPTIONS = [("grpc.keepalive_time_ms", 10_000), ("grpc.keepalive_timeout_ms", 10_000)]
# A connection that breaks during a call can also end it with CANCELLED or INTERNAL.
RETRYABLE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.INTERNAL,
}


def load_credentials(directory: Path) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(
        root_certificates=(directory / "ca.crt").read_bytes(),
        private_key=(directory / "user.key").read_bytes(),
        certificate_chain=(directory / "user.crt").read_bytes(),
    )


def follow_backup(
    addresses: list[str], credentials: grpc.ChannelCredentials, source: str
) -> Iterator[types_pb2.Job]:
    """Start a backup and yield the job after each change, until it has finished."""
    agent, _, name = source.partition("/")
    # Every attempt sends the same request ID, so only one job is created.
    request = control_pb2.RunBackupRequest(
        request_id=os.urandom(16), source=types_pb2.SourceRef(agent=agent, source=name)
    )
    job = b""
    failures = 0
    last_response = time.monotonic()
    while True:
        address = addresses[failures % len(addresses)]
        try:
            with grpc.secure_channel(address, credentials, CHANNEL_OPTIONS) as channel:
                control = control_pb2_grpc.ControlServiceStub(channel)
                job = job or control.RunBackup(request, timeout=CALL_TIMEOUT).job
                for update in control.WatchJob(control_pb2.WatchJobRequest(job=job)):
                    last_response = time.monotonic()
                    yield update.job
                return
        except grpc.RpcError as error:
            print(f"{address}: {error.code().name}: {error.details()}", file=sys.stderr)
            if error.code() not in RETRYABLE or time.monotonic() - last_response > OUTAGE_LIMIT:
                raise
        failures += 1
        time.sleep(RETRY_PAUSE)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("credentials", type=Path, help="directory written by `holdfastctl user create`")
    parser.add_argument("source", help="AGENT/NAME")
    parser.add_argument("address", nargs="+", help="HOST:PORT of each controller")
    args = parser.parse_args()
    job = types_pb2.Job()
    try:
        for update in follow_backup(args.address, load_credentials(args.credentials), args.source):
            if update.state != job.state:
                print(f"job is {update.state} {update.error}".rstrip(), file=sys.stderr)
            job = update
    except grpc.RpcError:
        return 1
    if job.snapshot:
        print(to_text(job.snapshot))
    return {"succeeded": 0, "partial": 3}.get(job.state, 1)


if __name__ == "__main__":
    sys.exit(main())
