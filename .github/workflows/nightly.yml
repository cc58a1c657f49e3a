name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  proof:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100.1-bookworm
      # Some checks mount file systems, create namespaces and run containers. Podman's storage cannot be on an overlay.
      options: --privileged --init --volume /var/lib/containers
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          # The first job runs every stage that no other job selects, so a new stage cannot be left out.
          - name: artifacts
            stages: --exclude sim e2e sdk system
          - name: simulation
            stages: --only sim
          - name: end-to-end
            stages: --only e2e sdk
          # The kubelet's sandbox needs cgroup v1, which these runners lack. A release runs that stage on another host.
          - name: system
            stages: --only system --exclude 'system kubernetes'
    steps:
      - uses: actions/checkout@v4
        with:
          # Rolling upgrades build the released commits.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: proof-${{ matrix.name }}
      - if: matrix.name != 'simulation'
        name: Install system tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends aardvark-dns buildah crun haproxy iproute2 iptables netavark nginx podman systemd
          apt-get install --yes --no-install-recommends haproxy nftables postgresql redis-server strace tcpdump
      - if: matrix.name == 'end-to-end'
        uses: ./.github/actions/sdk-toolchains
      # The checks install MinIO and Kubernetes from conda-forge.
      - if: matrix.name == 'end-to-end' || matrix.name == 'system'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: matrix.name == 'artifacts'
        run: cargo install --locked mdbook
      - if: matrix.name == 'system'
        uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - if: matrix.name == 'system'
        uses: actions/cache@v4
        with:
          path: ~/.cache/weft-proof/releases
          key: releases-${{ hashFiles('checks/compat/releases/*/commit.txt') }}
          restore-keys: releases-
      - name: Run the proof, with seeds that no earlier run has used
        run: cargo xtask proof --all --first-seed "$((GITHUB_RUN_NUMBER * 100000))" --seeds 800 ${{ matrix.stages }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs of ${{ matrix.name }}
          path: target/stage-logs
