# holdfastctl apply -f command.yaml
kind: Source
# The agent db1 runs the section [command.sqlite] of its agent.toml; see commands.toml.
name: db1/sqlite
command: {}
