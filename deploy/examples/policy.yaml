# holdfastctl apply -f policy.yaml
kind: Policy
name: nightly
# Five cron fields (minute, hour, day of month, month, weekday), a name such as "@daily", or "@every 6h". Quote the value.
schedule: "30 1 * * *"
# Instead of a schedule, run after each successful backup of another source.
# run_after: db1/dump
# Time zone for the schedule, the window and retention. Defaults to the controller's.
time_zone: Europe/Berlin
# Stagger the sources over this period. Each source always starts at the same minute.
spread: 2h
# Backups start only during these hours. Those due earlier wait.
window: "22:00-06:00"
# After downtime, "run" makes up for all missed backups with one run; "skip" waits for the next scheduled time.
missed: run
# A snapshot is retained while any of these rules selects it. Without `keep`, all snapshots are retained.
keep:
  within: 2d     # all snapshots up to this age
  daily: 14      # the last snapshot of each day, for this many days
  weekly: 8      # likewise for completed weeks
  monthly: 12    # likewise for completed months
  at_least: 3    # minimum number of complete snapshots
  recovery: 14d  # PostgreSQL point-in-time recovery window; older archived WAL is deleted
# Manual snapshots (`backup run`) are retained until deleted. Set `manual: true` in `keep` to apply the rules to them too.
# Sites whose secondary stores receive copies. See docs/operate/stores.md.
# sites: [standby]
# Schedule for test restores of the newest snapshot, in the `scratch` directory of agent.toml.
# test_restore: "0 6 * * 0"
# Channels to notify of problems; see `holdfastctl notify list`. Defaults to all.
# notify: [mail]
