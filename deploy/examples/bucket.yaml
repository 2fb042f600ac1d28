# holdfastctl apply -f bucket.yaml
kind: Source
name: web1/media
# All settings are optional: `bucket: {}` backs up every object at the section's location.
bucket:
  # The section [bucket.NAME] of agent.toml. Defaults to the source's name.
  instance: media
  # A backup fails if one of these prefixes has no objects.
  prefixes: [avatars/, documents/]
  exclude_prefixes: [avatars/thumbnails/]
