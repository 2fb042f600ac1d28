# Enables the shared console.
image: holdfast
console:
  enabled: true
  url: https://backups.example.com
  operatorGroups: [backup-operators]
  viewerGroups: [staff]
  proxy:
    issuerUrl: https://login.example.com
    secretName: single-sign-on
    emailDomains: [example.com]
    extraArgs: [--cookie-expire=1h]
