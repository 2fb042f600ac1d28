# holdfastctl apply -f redis.yaml
kind: Source
name: cache1/main
# All settings are optional: `redis: {}` selects the defaults shown here.
redis:
  # The section [redis.NAME] of agent.toml. Defaults to the source's name.
  instance: main
  # replication, bgsave, aof, or scan (for managed services; not atomic).
  method: replication
  # With Sentinel or Cluster: prefer-replica, replica or primary.
  read_from: prefer-replica
  # Store the replication stream for point-in-time recovery. Requires method: replication; not for Redis Cluster.
  continuous: false
