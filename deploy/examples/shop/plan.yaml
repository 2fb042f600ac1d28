# Moves the shop from one site to the other.
kind: RecoveryPlan
name: shop-to-@OTHER@
description: Bring the shop up at the @OTHER@ site
rpo: 15m
rto: 1h
contacts: ["Operations, ops@example.com"]
drill: {schedule: "@monthly", store: bucket}
steps:
  # After a disaster the old host does not respond, and the plan continues without it.
  - name: stop-old-site
    command: {agent: app-@SITE@, name: stop-shop}
    timeout: 5s
    optional: true
  - name: data
    restore:
      group: shop-@SITE@
      agent: app-@OTHER@
      members:
        # Orders matter most, so the database replays all WAL, although the newest orders then lack their invoices.
        - {source: app-@SITE@/orders, to: "@DIR@/@OTHER@/shop/postgres", replay: latest}
        - {source: app-@SITE@/carts, to: "@DIR@/@OTHER@/shop/redis"}
        - {source: app-@SITE@/uploads, to: "@DIR@/@OTHER@/shop/uploads", strip_prefix: "@DIR@/@SITE@/shop/uploads"}
  - name: start-databases
    command: {agent: app-@OTHER@, name: start-databases}
    undo: {command: {agent: app-@OTHER@, name: stop-shop}}
  - parallel:
      - name: check-orders
        check: {agent: app-@OTHER@, name: orders}
        drill: {check: {agent: app-@OTHER@, name: drill-orders}}
      - name: check-carts
        check: {agent: app-@OTHER@, name: carts}
        drill: {check: {agent: app-@OTHER@, name: drill-carts}}
  - name: start-web
    command: {agent: app-@OTHER@, name: start-web}
  - name: check-web
    check: {agent: app-@OTHER@, name: web}
