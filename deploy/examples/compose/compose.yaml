# An application with PostgreSQL, Redis and an uploads volume, protected by Holdfast. See docs/operate/containers.md.
name: shop

x-holdfast: &holdfast
  image: ${HOLDFAST_IMAGE:-localhost/holdfast}
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

# These containers hold the administrator's keys, and exit when their command has finished.
x-holdfast-admin: &holdfast-admin
  <<: *holdfast
  user: root
  cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID]

x-healthcheck: &healthcheck
  test: [CMD, holdfast-container, probe, readyz]
  interval: 10s

services:
  # A placeholder for your application.
  app:
    image: ${POSTGRES_IMAGE:-docker.io/library/postgres:17-trixie}
    entrypoint: [bash, /app.sh]
    restart: unless-stopped
    secrets: [app-password]
    volumes:
      - ./app.sh:/app.sh:ro,z
      - uploads:/srv/uploads

  db:
    image: ${POSTGRES_IMAGE:-docker.io/library/postgres:17-trixie}
    # The limit keeps the replication slot from filling the disk while the agent is down.
    command: [postgres, -c, max_slot_wal_keep_size=10GB]
    restart: unless-stopped
    # While the controller is down, the shutdown waits 10 seconds for the agent's stream.
    stop_grace_period: 60s
    environment:
      # The default of the images before version 18.
      PGDATA: /var/lib/postgresql/data
      POSTGRES_DB: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/app-password
      POSTGRES_INITDB_ARGS: --data-checksums
    secrets: [app-password, backup-password]
    volumes:
      - ./postgres-role.sh:/docker-entrypoint-initdb.d/holdfast.sh:ro,z
      - db:/var/lib/postgresql/data

  cache:
    image: ${REDIS_IMAGE:-docker.io/library/redis:8.0}
    entrypoint: [bash, /redis.sh]
    restart: unless-stopped
    stop_grace_period: 60s
    secrets: [app-password, backup-password]
    volumes:
      - ./redis.sh:/redis.sh:ro,z
      - cache:/data

  # Creates the cluster and kit/recovery-kit.txt at the first start.
  holdfast-init:
    <<: *holdfast-admin
    command: [init]
    environment:
      HOLDFAST_CLUSTER_NAME: shop
      HOLDFAST_ADDRESS: holdfast-controller
    volumes:
      - holdfast-controller:/var/lib/holdfast-controller
      - holdfast-admin:/var/lib/holdfast-admin
      # The store and the kit are directories of the host, so that `down --volumes` does not delete them.
      - &store ${HOLDFAST_STORE:-./store}:/var/lib/holdfast-store:z
      - &kit ./kit:/var/lib/holdfast-kit:z

  # Runs without root, and has no key to the backups.
  holdfast-controller:
    <<: *holdfast
    command: [controller]
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck: *healthcheck
    depends_on:
      holdfast-init: {condition: service_completed_successfully}
    volumes:
      - holdfast-controller:/var/lib/holdfast-controller
      - *store

  # Gives the agent a token at the first start, and applies backups.yaml at every start.
  holdfast-enroll:
    <<: *holdfast-admin
    command: [enroll, shop, /backups.yaml]
    depends_on: [holdfast-controller]
    volumes:
      - ./backups.yaml:/backups.yaml:ro,z
      - holdfast-admin:/var/lib/holdfast-admin
      - holdfast-tokens:/var/lib/holdfast-tokens

  holdfast-agent:
    <<: *holdfast
    command: [agent]
    # Root reads the uploads of any owner, and runs the servers of test restores under their own accounts.
    user: root
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID]
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck: *healthcheck
    secrets: [backup-password]
    tmpfs: [/tmp]
    volumes:
      - ./agent.toml:/etc/holdfast/agent.toml:ro,z
      - holdfast-agent:/var/lib/holdfast-agent
      - holdfast-scratch:/var/lib/holdfast-agent-scratch
      - holdfast-tokens:/var/lib/holdfast-tokens
      - uploads:/srv/uploads:ro

  # docker compose run --rm holdfastctl status
  holdfastctl:
    <<: *holdfast-admin
    profiles: [tools]
    entrypoint: [tini, --, holdfastctl]
    command: [status]
    environment:
      # An in-place restore saves the files that it replaces below this directory.
      XDG_STATE_HOME: /var/lib/holdfast-replaced
    tmpfs: [/tmp]
    volumes:
      # Undo and table restores copy a whole database here. The volume is anonymous, so that `run --rm` deletes it.
      - /var/tmp
      - holdfast-replaced:/var/lib/holdfast-replaced
      - holdfast-admin:/var/lib/holdfast-admin
      - *store
      - *kit
      - db:/restore/db
      - cache:/restore/cache
      - uploads:/restore/uploads

secrets:
  app-password: {file: ./secrets/app-password}
  backup-password: {file: ./secrets/backup-password}

volumes:
  db:
  cache:
  uploads:
  holdfast-controller:
  holdfast-admin:
  holdfast-tokens:
  holdfast-agent:
  holdfast-scratch:
  holdfast-replaced:
