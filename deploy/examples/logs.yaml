# holdfastctl apply -f logs.yaml
# agent.toml needs /var/log under `allow`, and `allow = true` under [journald].
kind: Source
name: web1/logs
logs:
  # The current files. Their rotated and compressed copies are found automatically.
  files:
    - /var/log/syslog
    - /var/log/nginx/*.log
  exclude: [debug.log]
  # `journald: {}` stores the whole journal.
  journald:
    units: [ssh, "postgresql@*"]
