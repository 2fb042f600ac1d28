# holdfastctl apply -f git.yaml
kind: Source
name: git1/repositories
git:
  # Directories that are searched for repositories. They must be covered by `allow` in agent.toml.
  roots: [/srv/git]
  # Paths below the roots that are not searched.
  exclude: [/srv/git/scratch]
---
kind: Source
name: git1/hosted
git:
  # Sections [git.NAME] of agent.toml.
  remotes: [app]
