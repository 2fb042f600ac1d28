#!/usr/bin/env python3
"""Places orders and records which were acknowledged, then compares that record with a recovered shop.

usage: load.py run URL LOG               place orders until terminated
       load.py check-rpo URL LOG REPORT  fail if REPORT (`plan show -o json`) understates the loss
       load.py check-all URL LOG         fail if any acknowledged order is missing
"""

import http.client
import json
import sys
import time
import urllib.request
from datetime import datetime
from pathlib import Path

PAUSE_SECONDS = 0.1
# The shop is on this machine, so proxy settings do not apply.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def run(url: str, log: Path) -> None:
    with log.open("a", buffering=1) as record:
        while True:
            order = time.time_ns() // 1000
            try:
                OPENER.open(f"{url}/orders/{order}", data=b"", timeout=60).close()
            except (OSError, http.client.HTTPException):
                pass  # Not acknowledged, so the order may or may not exist.
            else:
                record.write(f"{order} {time.time()}\n")
            time.sleep(PAUSE_SECONDS)


def compare(url: str, log: Path) -> tuple[list[float], list[float]]:
    """Returns the times of all acknowledgements, and of those whose data is missing from any store."""
    acknowledged = {order: float(at) for order, at in map(str.split, log.read_text().splitlines())}
    if not acknowledged:
        sys.exit(f"{log} records no orders")
    with OPENER.open(f"{url}/inventory", timeout=60) as response:
        inventory: dict[str, list[str]] = json.load(response)
    lost: set[str] = set()
    for store, present in inventory.items():
        missing = acknowledged.keys() - set(present)
        print(f"    {store}: {len(acknowledged) - len(missing)} of {len(acknowledged)} recovered")
        lost |= missing
    return sorted(acknowledged.values()), sorted(acknowledged[order] for order in lost)


def check_rpo(url: str, log: Path, report_file: Path) -> None:
    report = json.loads(report_file.read_text())
    acknowledged, lost = compare(url, log)
    observed = acknowledged[-1] - lost[0] if lost else 0.0
    print(f"    observed loss: {len(lost)} of {len(acknowledged)} orders, over {observed:.3f} s")
    print(f"    reported RPO: {report['rpo_ms'] / 1000:.3f} s")
    if report["rpo_ms"] / 1000 < observed:
        sys.exit("the reported RPO understates the observed loss")
    point = datetime.fromisoformat(report["recovery_point"].replace("Z", "+00:00"))
    if lost and lost[0] < point.timestamp():
        sys.exit(f"an order that was acknowledged before the recovery point {point} is missing")
    print("    the reported RPO covers the observed loss")


def check_all(url: str, log: Path) -> None:
    acknowledged, lost = compare(url, log)
    if lost:
        sys.exit(f"{len(lost)} acknowledged orders are missing")
    print(f"    all {len(acknowledged)} acknowledged orders are present")


match sys.argv[1:]:
    case ["run", url, log]:
        run(url, Path(log))
    case ["check-rpo", url, log, report]:
        check_rpo(url, Path(log), Path(report))
    case ["check-all", url, log]:
        check_all(url, Path(log))
    case _:
        sys.exit(__doc__)
