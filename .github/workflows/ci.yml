# Check changes to this file with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests need Debian's packages, and root to create network namespaces, mounts and systemd hosts.
    container:
      image: debian:12
      options: --privileged --init --cgroupns host --shm-size 2g
      # The hosts use overlay mounts, which the container's own overlay file system cannot back.
      volumes: [/tmp, /var/lib/rocinante-lab, /var/cache]
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git make python3
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases from the history
          persist-credentials: false
      - run: .ci/run
