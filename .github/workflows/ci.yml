# Check changes to this file with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # the release gate and the optional suites

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  list:
    runs-on: ubuntu-24.04
    container: python:3.15-bookworm
    timeout-minutes: 5
    outputs:
      jobs: ${{ steps.table.outputs.jobs }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: table
        run: |
          jobs=$(python3 -m tests.tools.suites jobs "$GITHUB_EVENT_NAME")
          echo "jobs=$jobs" >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.suite }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.list.outputs.jobs) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 240 || 60 }}
    # The tests need Debian's packages, and root to create network namespaces, mounts and systemd hosts.
    container:
      image: python:3.15-bookworm # Debian 12, with the Python of .python-version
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
      - uses: mamba-org/setup-micromamba@v2 # for the package's interpreter, Node.js and the current proxies
      - run: ${{ matrix.script }} ${{ matrix.suite }}
      - name: Keep the logs of a failure
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.suite }}
          path: |
            .release/*.log
            .molecule/**/*.log
          include-hidden-files: true
          if-no-files-found: ignore
