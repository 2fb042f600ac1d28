"""Prints the agent's hooks and permissions for restores, whichever of its files they are set in."""

import tomllib
from pathlib import Path

lines = set()
for file in Path("/etc/holdfast").rglob("*.toml"):
    settings = tomllib.loads(file.read_text())
    lines.update(f"restore_targets {path}" for path in settings.get("restore_targets", []))
    lines.update(f"{key} {settings[key]}" for key in ("hooks", "test_restores") if key in settings)
print(*sorted(lines), sep="\n")
