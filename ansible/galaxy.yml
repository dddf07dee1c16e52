namespace: rocinante
name: cluster
version: 0.12.0-dev.0
readme: README.md
authors:
  - The Rocinante developers
description: Deploys, upgrades and operates Rocinante clusters in multiple datacenters, one node at a time
license:
  - Apache-2.0
tags: [database, networking, cluster, raft]
dependencies: {}
repository: https://example.invalid/rocinante
build_ignore: [collections, playbooks/collections, extensions, .ansible]
