# The offsite bucket, and the policy of the site at which the shop runs.
kind: Store
name: bucket
site: offsite
offsite: true
location: s3://backups/shop
credentials: "@DIR@/offsite/credentials.toml"
---
kind: Policy
name: shop
schedule: "@every 10m"
time_zone: UTC
keep: {within: 1d, daily: 14, recovery: 7d}
sites: [offsite]
