"""Runs the manual's lines with the Testcontainers modules of four languages.

Each program in `modules/` starts a container, prints its address, and stops it when its input ends.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from clients import round_trip
from engine import ROOT, docker_api, enter, scratch, sh

MANUAL = (ROOT / "docs/get-started/containers.md").read_text()
PROGRAMS = {
    "Java": ("Start.java", ["java", "-cp", "libs/*", "Start.java"]),
    "Go": ("start.go", ["./start"]),
    "Python": ("start.py", [sys.executable, "start.py"]),
    "Node.js": ("start.mjs", ["node", "start.mjs"]),
}
# The image of the resource reaper cannot be pulled here, and the test does not run in a container of this engine.
SETTINGS = {
    "TESTCONTAINERS_RYUK_DISABLED": "true",
    "TESTCONTAINERS_CHECKS_DISABLE": "true",
    "TESTCONTAINERS_HOST_OVERRIDE": "127.0.0.1",
    "TESTCONTAINERS_CONNECTION_MODE": "docker_host",
}


def install(folder):
    shutil.copytree(Path(__file__).with_name("modules"), folder / "modules")
    sh(f"""cd {folder}/modules
        export GOMODCACHE=$KLAMM_CACHE/go-modules GOCACHE=$KLAMM_CACHE/go-build npm_config_cache=$KLAMM_CACHE/npm
        export GOFLAGS='-modcacherw -trimpath -buildvcs=false -mod=mod'
        mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        go mod init start
        go get github.com/testcontainers/testcontainers-go/modules/kafka@v0.40.0
        go build start.go
        npm install --prefix . --loglevel=error --prefer-offline --ignore-scripts --no-audit @testcontainers/kafka@11.14.0""")


@docker_api()
def modules_run_the_manuals_lines():
    sh("podman " + re.search(r"`docker (tag [^`]+)`", MANUAL)[1])

    folder = scratch() / "modules"
    for language, (source, command) in PROGRAMS.items():
        assert re.search(rf"\| {language} \| `(.+)` \|", MANUAL)[1] in (folder / source).read_text(), language

        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=folder, env=os.environ | SETTINGS, text=True, **pipes) as program:
            address = program.stdout.readline().strip()
            assert address, f"{language} has started no container"
            round_trip(address)
        assert program.returncode == 0, language
        assert sh("podman ps --all --quiet") == "", f"{language} has left its container behind"
        print(f"{language}: passed")


enter(modules_run_the_manuals_lines, prepare=install)
