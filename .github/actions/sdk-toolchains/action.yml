name: Set up the SDK toolchains
description: Installs the compilers and package managers that each SDK's ci.sh expects.
runs:
  using: composite
  steps:
    - name: Install Python, Java and Maven
      shell: bash
      run: |
        apt-get update
        apt-get install --yes --no-install-recommends python3-pip python3-venv openjdk-17-jdk-headless maven
    - uses: actions/setup-node@v4
      with:
        node-version: 20
    - uses: actions/setup-go@v5
      with:
        go-version: "1.26"
        cache: false
