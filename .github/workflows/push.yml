name: push
on: [push, pull_request]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tier:
    name: ${{ matrix.tier }}
    strategy:
      fail-fast: false
      matrix:
        # Each timeout includes compiling from an empty cache. The drills build the last release from git.
        include:
          - { tier: default, timeout: 60, depth: 1, options: "" }
          - { tier: drills, timeout: 120, depth: 0, options: "" }
          - { tier: clients, timeout: 40, depth: 1, options: "" }
          - { tier: sql, timeout: 80, depth: 1, options: "" }
          - { tier: packages, timeout: 110, depth: 1, options: --privileged }
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.timeout }}
    # The tiers install packages of Debian 12.
    container:
      image: rust:1.95.0-bookworm
      options: --init --tmpfs /dev/shm:rw,exec,size=10g ${{ matrix.options }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: ${{ matrix.depth }}
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # These tiers install Kubernetes, Helm and k6 with micromamba.
      - if: matrix.tier == 'packages' || matrix.tier == 'clients'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: .ci/run ${{ matrix.tier }}
