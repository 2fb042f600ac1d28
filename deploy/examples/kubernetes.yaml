# holdfastctl apply -f kubernetes.yaml
kind: Source
name: k8s1/shop
# All settings are optional: `kubernetes: {}` backs up the whole cluster.
kubernetes:
  # The section [kubernetes.NAME] of agent.toml. Defaults to the source's name.
  instance: prod
  namespaces: [shop, payments]
  exclude_resources: ["*.aquasecurity.github.io"]
  # Objects with the label backup=skip are omitted.
  selector: backup!=skip
  # all, related (the definitions and volumes that these namespaces use) or none.
  cluster_resources: related
  # Also back up the files of the claims on the agent's node. See docs/sources/kubernetes-claims.md.
  # claims: {exclude: [shop/cache]}
