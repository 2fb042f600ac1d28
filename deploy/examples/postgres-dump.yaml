# holdfastctl apply -f postgres-dump.yaml
kind: Source
name: app1/shop
# All settings are optional: `postgres_dump: {}` dumps all databases and roles.
postgres_dump:
  # The section [postgres_dump.NAME] of agent.toml. Defaults to the source's name.
  instance: shop
  # Databases to skip. The internal databases of managed services are skipped automatically.
  exclude_databases: [scratch]
  # The definitions of these tables are dumped, but not their rows.
  exclude_tables: ["audit.*", public.sessions]
  # all, schema or data.
  content: all
  # Whether to abort the dump when a migration waits for one of its locks.
  yield_to_locks: true
