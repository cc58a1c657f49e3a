name: Set up the SDK toolchains
description: Installs the compilers and package managers that each SDK's ci.sh expects.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.15"
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: 25
    - uses: stCarolas/setup-maven@v5
      with:
        maven-version: 3.10.3
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: actions/setup-go@v5
      with:
        go-version: "1.27"
        cache: false
