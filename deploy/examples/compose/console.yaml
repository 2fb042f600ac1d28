# Adds the shared console and oauth2-proxy to compose.yaml. See docs/operate/shared-console.md.
x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

services:
  # Creates or replaces the console's credentials: docker compose run --rm holdfast-console-user
  holdfast-console-user:
    <<: *confined
    image: ${HOLDFAST_IMAGE:-localhost/holdfast}
    profiles: [tools]
    command: [console-user]
    user: root
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    volumes:
      - holdfast-admin:/var/lib/holdfast-admin
      - holdfast-console:/var/lib/holdfast-console

  # Runs without root, and has no key to the backups.
  holdfast-console:
    <<: *confined
    image: ${HOLDFAST_IMAGE:-localhost/holdfast}
    command:
      - holdfastctl
      - --config-dir=/var/lib/holdfast-console/context
      - console
      - --shared
      - --socket=/run/holdfast-console/console.sock
      # Replace these two values.
      - --url=https://backups.example.com
      - --operator-group=backup-operators
    restart: unless-stopped
    depends_on: [holdfast-controller]
    volumes:
      - holdfast-console:/var/lib/holdfast-console
      - holdfast-console-socket:/run/holdfast-console

  oauth2-proxy:
    <<: *confined
    image: ${OAUTH2_PROXY_IMAGE:-quay.io/oauth2-proxy/oauth2-proxy:v7.15.3}
    command:
      - --config=/etc/oauth2-proxy.cfg
      - --http-address=0.0.0.0:4180
      - --client-secret-file=/run/secrets/oidc-client-secret
      - --cookie-secret-file=/run/secrets/cookie-secret
    # The group may connect to the console's socket.
    user: "65532:7443"
    restart: unless-stopped
    ports: ["127.0.0.1:4180:4180"]
    secrets: [oidc-client-secret, cookie-secret]
    volumes:
      - ../oauth2-proxy.cfg:/etc/oauth2-proxy.cfg:ro,z
      - holdfast-console-socket:/run/holdfast-console

secrets:
  # The OpenID Connect client's secret, without a final newline.
  oidc-client-secret: {file: ./secrets/oidc-client-secret}
  # head -c 32 /dev/urandom >secrets/cookie-secret
  cookie-secret: {file: ./secrets/cookie-secret}

volumes:
  holdfast-console:
  # Every container that mounts this volume can claim any identity.
  holdfast-console-socket:
    driver_opts: {type: tmpfs, device: tmpfs, o: "uid=7443,gid=7443,mode=0750,size=1m"}
