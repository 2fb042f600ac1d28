apiVersion: v2
name: holdfast
description: Holdfast's backup controllers, and an agent on every node
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
