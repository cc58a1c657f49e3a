name: Set up Rust
description: Installs Clippy and rustfmt, and restores the compiled dependencies.
inputs:
  cache:
    description: The name of the cache. Jobs that compile the same dependencies share one.
    default: test
runs:
  using: composite
  steps:
    - name: Install Clippy and rustfmt
      shell: bash
      run: rustup component add clippy rustfmt
    - name: Trust the checkout, which belongs to another user inside a container
      shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-on-failure: true
        save-if: ${{ github.ref_name == github.event.repository.default_branch || github.event_name == 'schedule' }}
