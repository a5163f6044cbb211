name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        # All parts together exceed the six hours that a job may run. The part workflow_lint checks this list.
        include:
          - name: checks
            parts: workflow_lint all_documentation dependency_audit instruction_budget long_storage_tests fuzzing
          - name: packages
            parts: long_package_test long_image_test package_build
          - name: simulations
            parts: replication_simulation placement_simulation split_simulation standby_simulation planning_time
          - name: nameservers
            parts: nameserver_simulation
          - name: speed
            parts: cpu_regression speed_drills
          - name: drills
            parts: failover_drills detection_drills correctness_drills
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tier installs packages of Debian 12, and its package tests start containers.
    container:
      image: rust:1.95.0-bookworm
      options: --init --tmpfs /dev/shm:rw,exec,size=10g --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade drills build the previous release from the git history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The tier installs actionlint with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: .ci/run nightly ${{ matrix.parts }}
      - if: failure() && matrix.name == 'checks'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-failures
          path: tests/fuzz/found
          if-no-files-found: ignore
