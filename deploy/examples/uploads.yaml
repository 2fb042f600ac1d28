# holdfastctl apply -f uploads.yaml
kind: Source
name: web1/uploads
files:
  roots:
    - /srv/uploads
  # Patterns as in .gitignore, relative to each root. An absolute path below a root (/srv/uploads/cache/) also works.
  # A restore with --delete does not delete matching paths.
  exclude:
    - "*.tmp"
    - /cache/
  # If false, file systems mounted below a root are skipped and listed in each run. Btrfs subvolumes do not count as mounts.
  cross_mounts: false
# Optional resource limits for this source's jobs. `apply` also changes them for a running job.
# limits:
#   bandwidth: 20MiB/s    # sent to the controllers
#   read_rate: 100MiB/s   # read from files
#   cpu_weight: 30        # 1 to 100, 100 is normal
#   io_class: idle        # or best-effort, with io_priority 0 (highest) to 7 (lowest)
