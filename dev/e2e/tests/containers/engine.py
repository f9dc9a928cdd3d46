"""Runs Klamm's container images in Podman.

Podman has its own storage, inside namespaces that `enter` creates, so no packet can leave and nothing outlives the
test. DOCKER_HOST points to its API. Each `Container` shares one hosts file with the test, which can therefore change
names as Kubernetes' DNS does.

KLAMM_PACKAGES names a directory that `cargo xtask package` has written. Without it, the images are built with a
placeholder, which is much quicker to compress, and KLAMM_BIN replaces it once they are loaded.
"""

import contextlib
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from klamm_nodes import wait_until

ROOT = Path(__file__).resolve().parents[4]
SUBNET = "10.78.0"
DEADLINE_SECONDS = 120
HOSTS_BYTES = 16384

# Nested namespaces have no cgroups to manage, and no systemd.
CONTAINERS_CONF = """
[containers]
cgroups = "disabled"
default_ulimits = []
http_proxy = false
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
[engine]
cgroup_manager = "cgroupfs"
compat_api_enforce_docker_hub = false
events_logger = "file"
runtime = "crun"
"""

_numbers = itertools.count(1)
_names = {}
_names_lock = threading.Lock()
_tags = {}


def attempt(script, stdin=""):
    return subprocess.run(["bash", "-ec", script], input=stdin, capture_output=True, text=True, check=False)


def sh(script, stdin=""):
    """Runs a shell script, and returns its output."""
    done = attempt(script, stdin)
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def enter(*tests, has_kerberos=False, prepare=None):
    """Runs the tests in new namespaces, or only those that the arguments name.

    `prepare` gets the scratch directory first, while the network can still be reached.
    """
    if "KLAMM_ENGINE" not in os.environ:
        with tempfile.TemporaryDirectory() as folder:
            if "KLAMM_PACKAGES" not in os.environ:
                _package(Path(folder), has_kerberos)
            if prepare:
                prepare(Path(folder))
            sys.exit(_run_again_in_namespaces(folder))

    _start_podman()
    _load_images()
    for test in tests:
        if len(sys.argv) == 1 or test.__name__ in sys.argv:
            _run_test(test)


def _package(folder, has_kerberos):
    # The placeholder lists Kafka's tools, and needs the same libraries, as the real binary does.
    source = f"""#include <unistd.h>
        int main(int count, char **words) {{ return execv({json.dumps(os.environ["KLAMM_BIN"])}, words); }}"""
    sh(f"cc -x c - -o {folder}/klamm -Wl,--no-as-needed -lm -lgcc_s; cp {folder}/klamm {folder}/klamm-connect", source)

    xtask = [os.environ.get("CARGO", "cargo"), "run", "--quiet", "--locked", "--package", "xtask", "--"]
    package = [*xtask, "package", "--images", "--binary", folder / "klamm", "--to", folder / "packages"]
    for options in [[], ["--kerberos"]] if has_kerberos else [[]]:
        subprocess.run(package + options, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)


def _run_again_in_namespaces(folder):
    namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    path = os.environ["PATH"] + ":/usr/sbin:/sbin"
    variables = ["env", f"KLAMM_ENGINE={folder}", f"PATH={path}"]
    # Podman's processes are orphans, which the first process of the namespace must reap.
    command = [*variables, "unshare", *namespaces, "catatonit", "--", sys.executable, "-B", *sys.argv]
    if os.geteuid() == 0:
        return subprocess.run(command, check=False).returncode

    sudo = ["sudo", "--non-interactive", "--preserve-env"]
    done = subprocess.run([*sudo, "env", f"PYTHONPATH={os.environ['PYTHONPATH']}", *command], check=False)
    subprocess.run([*sudo, "chown", "-R", str(os.geteuid()), folder], check=True)
    return done.returncode


def _start_podman():
    storage = f'[storage]\ndriver = "overlay"\ngraphroot = "{scratch()}/storage"\nrunroot = "/run/containers"\n'
    (scratch() / "storage.conf").write_text(storage)
    (scratch() / "containers.conf").write_text(CONTAINERS_CONF)
    os.environ |= {
        "CONTAINERS_CONF": str(scratch() / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(scratch() / "storage.conf"),
        "DISABLE_HC_SYSTEMD": "true",
        "DOCKER_HOST": "unix:///run/podman.sock",
    }

    _write_hosts()
    # crun refuses a mixture of both versions of cgroups, even if it uses none. Without an address of its own, the
    # bridge would take that of a port, and the other containers would lose the test whenever that one is replaced.
    sh(f"""mount --bind {scratch() / "hosts"} /etc/hosts
        mount -t tmpfs tmpfs /run
        mount -t tmpfs tmpfs /dev/shm
        mount -t cgroup2 -o ro none /sys/fs/cgroup
        ip link set lo up
        podman network create --disable-dns --subnet {SUBNET}.0/24 --gateway {SUBNET}.254 test
        bridge=$(podman network inspect --format '{{{{.NetworkInterface}}}}' test)
        ip link add $bridge address 02:00:00:00:00:01 up type bridge
        ip address add {SUBNET}.254/24 dev $bridge
        ip link add keeps-bridge master $bridge type veth""")
    # An outgoing connection must not take a port that a container publishes, such as 39092.
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 60999")


def _load_images():
    for archive in Path(os.environ.get("KLAMM_PACKAGES", scratch() / "packages")).glob("*-oci.tar"):
        loaded = sh(f"podman load --quiet --input {archive}")
        name, tag = re.search(r"([\w-]+):([\w.]+)$", loaded).groups()
        _tags[name] = f"{name}:{tag}"
    if "KLAMM_PACKAGES" in os.environ:
        return

    binary = os.environ["KLAMM_BIN"]
    for name in "klamm", "klamm-connect":
        for placeholder in scratch().glob(f"storage/overlay/*/diff/usr/bin/{name}"):
            shutil.copy(Path(binary).with_name(name), placeholder)
    # This binary is not static. The images with Kerberos have a layer of their own for it, with their own libraries.
    layer = sh(f"podman image inspect --format '{{{{.GraphDriver.Data.UpperDir}}}}' {_tags['klamm']}").strip()
    listing = sh(f"LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd {shlex.quote(binary)}")
    libraries = re.findall(r"(/\S+) \(0x", listing)
    sh(f"cp --parents --dereference {shlex.join(libraries)} {layer}")


def _run_test(test):
    started = time.monotonic()
    try:
        test()
    except BaseException:
        print(sh('for id in $(podman ps -aq); do echo "--- $id"; podman logs --tail 20 $id 2>&1; done'), file=sys.stderr)
        raise
    finally:
        sh("podman rm --all --force --time 0 --volumes")
        for name in list(_names):
            set_name(name)
    print(f"{test.__name__}: passed in {time.monotonic() - started:.1f} s", flush=True)


@contextlib.contextmanager
def docker_api():
    """Serves Docker's API, and runs the health checks of starting containers, which Podman leaves to systemd."""
    checks = """while sleep 0.5; do
        for id in $(podman ps --quiet --filter health=starting); do podman healthcheck run $id; done
    done"""
    with contextlib.ExitStack() as stack:
        for command in ["podman", "system", "service", "--time", "0", os.environ["DOCKER_HOST"]], ["sh", "-c", checks]:
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            stack.callback(process.terminate)
        wait_until("Podman serves its API", lambda: attempt("podman --url $DOCKER_HOST ps").stdout)
        yield


def scratch():
    return Path(os.environ["KLAMM_ENGINE"])


def new_folder():
    """Returns a directory in which any container's user may write."""
    folder = Path(tempfile.mkdtemp(dir=scratch()))
    folder.chmod(0o777)
    return folder


def set_name(name, *addresses):
    """Points a host name to these addresses, for the test and for every `Container`."""
    with _names_lock:
        _names[name] = addresses
        _write_hosts()


def _write_hosts():
    lines = ["127.0.0.1 localhost"]
    lines += [f"{address} {name}" for name, addresses in _names.items() for address in addresses]
    # One write of a fixed size replaces the contents, so that no lookup sees an empty file.
    descriptor = os.open(scratch() / "hosts", os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, "\n".join(lines).ljust(HOSTS_BYTES, "\n").encode())
    os.close(descriptor)


class Container:
    """A running container. `mounts` maps paths in the container to paths of the test, or to names of volumes."""

    def __init__(
        self,
        image,
        hostname,
        environment,
        *,
        entrypoint=None,
        command=None,
        mounts=None,
        ports=None,
        user=None,
        group=0,
        is_read_only=False,
        has_dns_name=True,
    ):
        number = next(_numbers)
        self.name = f"container-{number}"
        self.hostname = hostname
        self.address = f"{SUBNET}.{number}"
        self.folder = new_folder()
        self.has_dns_name = has_dns_name
        if has_dns_name:
            set_name(hostname, self.address)

        mounts = {"/etc/hosts": scratch() / "hosts"} | (mounts or {})
        options = [f"--name={self.name}", f"--hostname={hostname}", f"--pidfile={self.folder / 'pid'}"]
        options += ["--network=test", f"--ip={self.address}", "--no-hosts"]
        options += [f"--env={name}={value}" for name, value in environment.items()]
        options += [f"--volume={source}:{path}" for path, source in mounts.items()]
        options += [f"--publish=127.0.0.1:{port}:{to}" for port, to in (ports or {}).items()]
        if entrypoint is not None:
            options.append(f"--entrypoint={json.dumps(entrypoint)}")
        if user is not None:
            options.append(f"--user={user}:{group}")
        if is_read_only:
            options += ["--read-only", "--read-only-tmpfs=false"]

        # Podman stays attached, so it exits with the container's status.
        run = ["podman", "--log-level=error", "run", *options, _tags[image], *(command or [])]
        with open(self.folder / "out", "w") as out, open(self.folder / "err", "w") as err:
            self.process = subprocess.Popen(run, stdin=subprocess.DEVNULL, stdout=out, stderr=err)
        wait_until("the container exists", lambda: (self.folder / "pid").exists() or not self.is_running())

    @property
    def pid(self):
        return int((self.folder / "pid").read_text())

    def try_exec(self, *command, stdin=""):
        return attempt(f"podman exec --interactive {self.name} {shlex.join(command)}", stdin)

    def exec(self, *command, stdin=""):
        done = self.try_exec(*command, stdin=stdin)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def copy_in(self, path, text, mode):
        """Adds a file that root owns, as `docker cp` does."""
        file = self.folder / "copied"
        file.write_text(text)
        file.chmod(mode)
        sh(f"podman cp --archive=false {file} {self.name}:{path}")

    def wait_until_healthy(self):
        """Waits until the image's own health check passes."""

        def is_healthy():
            assert self.is_running(), f"{self.hostname} has exited:\n{self.log()}"
            check = attempt(f"podman healthcheck run {self.name}")
            assert "no defined healthcheck" not in check.stderr, check.stderr
            return check.returncode == 0

        wait_until(f"{self.hostname} is healthy", is_healthy, pause_s=0.3)

    def stdout(self):
        return (self.folder / "out").read_text()

    def stderr(self):
        return (self.folder / "err").read_text()

    def log(self):
        return self.stdout() + self.stderr()

    def is_running(self):
        return self.process.poll() is None

    def wait(self):
        return self.process.wait(DEADLINE_SECONDS)

    def stop(self):
        """Stops the container, and checks that the shutdown is clean."""
        sh(f"podman stop --time {DEADLINE_SECONDS} {self.name}")
        assert self.wait() == 0, self.log()
        self.remove()

    def remove(self):
        sh(f"podman rm --force --time 0 --volumes {self.name}")
        self.wait()
        if self.has_dns_name and _names.get(self.hostname) == (self.address,):
            set_name(self.hostname)
