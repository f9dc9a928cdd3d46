"""Installs the Helm chart in a real Kubernetes API server, with the real controllers for StatefulSets
and disruption budgets. pods.py stands in for the kubelet, and keeps the probes' real timing."""

import contextlib
import json
import os
import re
import subprocess
import threading
import time

from clients import certificates, no_failed_write, sasl, tls
from engine import ROOT, SUBNET, attempt, enter, new_folder, sh
from klamm_nodes import wait_until
from pods import Kubelet, passes, secret

CHART = ROOT / "packaging/helm/klamm"
NAMESPACE = "shop"
ROLLOUT_SECONDS = 600


def get(kind, name=""):
    return json.loads(sh(f"kubectl -n {NAMESPACE} get {kind} {name} -o json"))


@contextlib.contextmanager
def control_plane():
    folder = new_folder()
    os.environ |= {"KUBECONFIG": str(folder / "config"), "HOME": str(folder)}
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    sh(f"""cd {folder}
        openssl genrsa -out accounts.key 2048
        echo token,admin,admin,system:masters >tokens.csv
        kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token token
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test""")
    commands = [
        "etcd --data-dir etcd",
        (
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --bind-address 127.0.0.1"
            f" --advertise-address {SUBNET}.254 --endpoint-reconciler-type none --token-auth-file tokens.csv"
            " --service-account-key-file accounts.key --service-account-signing-key-file accounts.key"
            " --service-account-issuer test --service-cluster-ip-range 10.96.0.0/24"
        ),
        (
            "kube-controller-manager --kubeconfig config --leader-elect=false --secure-port 0"
            " --controllers statefulset,disruption,serviceaccount"
        ),
    ]
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open(folder / "log", "w"))
        for command in commands:
            if command.startswith("kube-controller-manager"):
                wait_until(
                    "the API server is ready",
                    lambda: attempt("kubectl get --raw /readyz").returncode == 0,
                )
            process = subprocess.Popen(
                command.split(), cwd=folder, stdout=log, stderr=log
            )
            stack.callback(process.kill)
        sh(f"""kubectl create namespace {NAMESPACE}
            kubectl label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted""")
        yield


class Node(threading.Thread):
    """Runs the pods that the controllers create, and reports the results of their probes."""

    def __init__(self):
        super().__init__(daemon=True)
        self.kubelet = Kubelet(get)
        self.containers = {}
        self.deleted = set()
        self.threads = {}
        self.errors = []
        threading.excepthook = lambda failure: self.errors.append(
            repr(failure.exc_value)
        )

    def run(self):
        while True:
            for pod in get("pods")["items"]:
                uid = pod["metadata"]["uid"]
                if "deletionTimestamp" in pod["metadata"]:
                    self.deleted.add(uid)
                elif uid not in self.threads:
                    self.threads[uid] = threading.Thread(
                        target=self.run_pod, args=(pod,), daemon=True
                    )
                    self.threads[uid].start()
            time.sleep(0.5)

    def run_pod(self, pod):
        name = pod["metadata"]["name"]
        binding = {
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": name},
            "target": {"name": "node"},
        }
        sh(f"kubectl -n {NAMESPACE} create -f -", json.dumps(binding))
        container = self.containers[name] = self.kubelet.start(pod)
        # DNS lags behind.
        time.sleep(3)
        self.kubelet.publish(pod, container)
        probe = pod["spec"]["containers"][0]["readinessProbe"]
        results = []
        is_ready = False
        while pod["metadata"]["uid"] not in self.deleted:
            assert passes(pod, container, "livenessProbe"), container.log()
            results.append(passes(pod, container, "readinessProbe"))
            threshold = probe["failureThreshold" if is_ready else "successThreshold"]
            if results[-threshold:] == [not is_ready] * threshold:
                is_ready = not is_ready
                status = {
                    "phase": "Running",
                    "conditions": [{"type": "Ready", "status": str(is_ready)}],
                }
                sh(
                    f"kubectl -n {NAMESPACE} patch pod {name} --subresource status -p '{json.dumps({'status': status})}'"
                )
            time.sleep(probe["periodSeconds"])
        container.stop()
        sh(f"kubectl -n {NAMESPACE} delete pod {name} --force --grace-period 0")

    def follow_notes(self, output):
        """Runs the commands in the chart's notes, and returns what the last `kubectl exec` printed."""
        printed = None
        for line in re.findall(
            r"^  (?:(?:echo|kubectl) .*|for (?s:.*?)\n  done)$", output, re.MULTILINE
        ):
            if match := re.search(r" exec (?:-i )?(\S+) -- (.*)", line):
                printed = self.containers[match[1]].exec(
                    *match[2].split(), stdin="hello\n"
                )
            else:
                sh(f"timeout {ROLLOUT_SECONDS} bash -e", line)
        assert not self.errors, self.errors
        return printed


def evict(name):
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": name},
    }
    return attempt(
        f"kubectl create --raw /api/v1/namespaces/{NAMESPACE}/pods/{name}/eviction -f -",
        json.dumps(eviction),
    )


def validate():
    sh(
        f"kubectl -n {NAMESPACE} apply --dry-run=server --validate=strict -f '{ROOT}/packaging/kubernetes/klamm.yaml'"
    )
    for options in [
        "",
        "--set nodes=5,brokers=2,external.type=NodePort,external.insecure=true,storage.className=fast",
        (
            "--set nodes=1,external.type=LoadBalancer,external.domain=example.org,external.annotations.a=b"
            ",tls.secretName=a,tls.keyStoreKey=both.pem,auth.secretName=b,podLabels.a=b,nodeSelector.a=b"
            ",tolerations[0].operator=Exists,priorityClassName=high,imagePullSecrets[0].name=c"
        ),
    ]:
        manifests = sh(f"helm template bus '{CHART}' {options}")
        sh(
            f"kubectl -n {NAMESPACE} apply --dry-run=server --validate=strict -f -",
            manifests,
        )


def install_upgrade_and_evict():
    with control_plane():
        validate()
        node = Node()
        node.start()
        folder = certificates(
            f"*.bus-klamm.{NAMESPACE}.svc", f"bus-klamm.{NAMESPACE}.svc"
        )
        apply = f"kubectl -n {NAMESPACE} apply -f -"
        key_store = (folder / "tls.key").read_text() + (folder / "tls.crt").read_text()
        sh(
            apply,
            json.dumps(
                secret(
                    "tls",
                    **{
                        "ca.crt": (folder / "ca.crt").read_text(),
                        "both.pem": key_store,
                    },
                )
            ),
        )
        sh(apply, json.dumps(secret("users", **{"admin-password": "a"})))
        helm = (
            f"helm upgrade --install bus '{CHART}' -n {NAMESPACE}"
            " --set brokers=1,tls.secretName=tls,tls.keyStoreKey=both.pem,auth.secretName=users"
        )
        assert "the Secret users has no key node-password" in attempt(helm).stderr
        sh(
            apply,
            json.dumps(
                secret("users", **{"admin-password": "a\n", "node-password": "n"})
            ),
        )
        assert "ends in a line break" in attempt(helm).stderr
        sh(
            apply,
            json.dumps(
                secret("users", **{"admin-password": "a", "node-password": "n"})
            ),
        )
        assert node.follow_notes(sh(helm)) == "hello\n"
        wait_until(
            "the broker is ready",
            lambda: get("statefulset", "bus-klamm-broker")["status"].get(
                "readyReplicas"
            ),
        )
        assert (
            "confirmRevision=2" in attempt(f"{helm},brokers=0,confirmRevision=1").stderr
        )
        assert "the nodes with the ids 1, 2," in attempt(f"{helm},nodes=1").stderr
        assert "cannot change" in attempt(f"{helm},clusterId={'A' * 22}").stderr
        assert "from SASL_SSL to SSL" in attempt(f"{helm},auth.secretName=").stderr

        admin = tls(folder, "SASL_SSL") | sasl("SCRAM-SHA-512", "admin", "a")
        with no_failed_write(f"bus-klamm.{NAMESPACE}.svc:9092", admin):
            before = set(node.containers.values())
            notes = sh(f"{helm},'config.log\\.retention\\.hours=72'")
            wait_until("the rollout runs", lambda: node.deleted)
            assert "may stop a second pod" in attempt(helm).stderr
            assert node.follow_notes(notes) == "hello\nhello\n"
            assert len(node.containers) == 4 and not before & set(
                node.containers.values()
            )

            wait_until(
                "the budget allows an eviction",
                lambda: evict("bus-klamm-broker-100").returncode == 0,
            )
            assert "disruption budget" in evict("bus-klamm-0").stderr
            wait_until(
                "the budget allows the next one",
                lambda: evict("bus-klamm-0").returncode == 0,
            )
            time.sleep(20)
        assert not node.errors, node.errors


enter(install_upgrade_and_evict)
