# holdfastctl apply -f group.yaml
kind: Group
name: shop
# Backed up in this order. List the data that refers to other data first.
members:
  - db1/main
  - cache1/main
  - web1/uploads
  - git1/repositories
# Schedules and expires the runs. Defaults to `standard`; `none` allows only manual runs.
policy: shop
# A run is good only if its last backup ends within this time after its first one starts. Defaults to 1h.
max_spread: 30m
---
kind: Policy
name: shop
schedule: "0 */6 * * *"
keep: {within: 2d, daily: 14, monthly: 12, recovery: 7d}
---
# With `policy: none`, a member uses the group's policy and has no scheduled backups of its own.
kind: Source
name: db1/main
policy: none
postgres: {fast_checkpoint: true}
---
kind: Source
name: cache1/main
policy: none
redis: {}
---
kind: Source
name: web1/uploads
policy: none
files: {roots: [/srv/uploads]}
---
kind: Source
name: git1/repositories
policy: none
git: {roots: [/srv/git]}
