name: Languages
description: Installs the releases of Python, Java, Maven, Go and Node.js that the tests and the packages need.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - shell: bash
      run: |
        micromamba create --quiet --yes --prefix "$RUNNER_TEMP/languages" --channel conda-forge \
          "python=$(cat .python-version)" openjdk=25 maven=3.10 go-nocgo=1.27 nodejs=26
        echo "$RUNNER_TEMP/languages/bin" >>"$GITHUB_PATH"
        echo "JAVA_HOME=$RUNNER_TEMP/languages/lib/jvm" >>"$GITHUB_ENV"
