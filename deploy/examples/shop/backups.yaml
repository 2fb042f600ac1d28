# The shop's data at one site, backed up in order as one recovery point.
# `plan protect` derives the other site's sources and group from these.
kind: Source
name: app-@SITE@/orders
policy: none
postgres: {fast_checkpoint: true}
---
kind: Source
name: app-@SITE@/carts
policy: none
redis: {}
---
kind: Source
name: app-@SITE@/uploads
policy: none
files:
  roots: ["@DIR@/@SITE@/shop/uploads"]
---
kind: Group
name: shop-@SITE@
members: [app-@SITE@/orders, app-@SITE@/carts, app-@SITE@/uploads]
policy: shop
