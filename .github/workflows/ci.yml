name: ci

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The execution profile of releases is for this compiler.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100.1-bookworm
      # Some checks mount file systems and create namespaces.
      options: --privileged --init
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          # The first job runs every stage that no other job selects, so a new stage cannot be left out.
          - name: lint and unit tests
            stages: --exclude sim e2e sdk workflows
          - name: simulation
            stages: --only sim
          - name: end-to-end
            stages: --only e2e sdk
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - if: matrix.name == 'end-to-end'
        uses: ./.github/actions/sdk-toolchains
      - run: .ci/run ${{ matrix.stages }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs of ${{ matrix.name }}
          path: target/stage-logs

  default-features:
    runs-on: ubuntu-24.04
    container: rust:1.100.1-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache: default-features
      - run: cargo clippy --locked --package weft-cli -- --deny warnings

  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: docker://rhysd/actionlint:1.7.12

  release:
    if: github.ref_type == 'tag'
    needs: [test, default-features, workflows]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
      packages: write
    env:
      # A repository variable: the host name of GitHub's container registry.
      REGISTRY: ${{ vars.CONTAINER_REGISTRY }}
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Check that the tag, the crates and the chart have the same version
        run: |
          version=${GITHUB_REF_NAME#v}
          test "$(cargo pkgid weft-cli | sed 's/.*[#@]//')" = "$version"
          grep -Fqx "version: $version" deploy/helm/weft/Chart.yaml
          grep -Fqx "appVersion: $version" deploy/helm/weft/Chart.yaml
          {
            echo "VERSION=$version"
            echo "IMAGE=${REGISTRY:?set the repository variable CONTAINER_REGISTRY}/${GITHUB_REPOSITORY,,}"
          } >> "$GITHUB_ENV"
      - name: Build the binary, the package, the image and the chart
        run: |
          cargo xtask release
          cargo xtask image --tag "$IMAGE:$VERSION"
          sed -i "s|^  repository: weft$|  repository: $IMAGE|" deploy/helm/weft/values.yaml
          helm package deploy/helm/weft --destination target/dist
          cd target/dist
          sha256sum "weft-$VERSION.tgz" >> SHA256SUMS
      - name: Publish the image and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<< "$TOKEN"
          buildah push "$IMAGE:$VERSION"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<< "$TOKEN"
          helm push "target/dist/weft-$VERSION.tgz" "oci://$REGISTRY/${GITHUB_REPOSITORY_OWNER,,}/charts"
      # Go finds a version of a module in a subdirectory only by a tag with that prefix.
      - name: Tag the Go SDK
        run: git push origin "HEAD:refs/tags/sdk/go/$GITHUB_REF_NAME"
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          mapfile -t files < <(find target/dist -maxdepth 1 -type f)
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file CHANGELOG.md "${files[@]}"
