# holdfastctl apply -f policy.yaml
kind: Policy
name: nightly
# Cron's five fields (minute, hour, day of the month, month, weekday), "@daily" and so on, or "@every 6h". In quotes.
schedule: "30 1 * * *"
# Or, instead of a schedule: each time when a backup of that source has ended well.
# run_after: db1/dump
# Whose clock counts, for the schedule, the window and the days below; the controller's unless it is given.
time_zone: Europe/Berlin
# Sources begin one after the other over this time, each always at the same minute.
spread: 2h
# Runs begin only in these hours; what is due earlier waits.
window: "22:00-06:00"
# After a time without power one run makes up for all that were missed; with "skip" the next one is as planned.
missed: run
# A snapshot stays while any of these rules wants it. Without `keep` all stay.
keep:
  within: 2d     # all that are no older than this
  daily: 14      # the last one of each of so many days
  weekly: 8      # of weeks that are over
  monthly: 12    # of months that are over
  at_least: 3    # never fewer whole ones than this
  recovery: 14d  # of PostgreSQL: every moment of this time; older archived WAL goes
# Snapshots that somebody asked for (`backup run`) stay until somebody deletes them; with `manual: true` in `keep` they go by the rules.
# When the newest backup is restored as a test, in the `scratch` directory of agent.toml.
# test_restore: "0 6 * * 0"
# Who is told of trouble: sections [notify.NAME] of controller.toml. Without it all of them.
# notify: [mail]
