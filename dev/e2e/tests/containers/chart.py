"""Renders the Helm chart, and runs its pods. api_server.py does that with Kubernetes' own controllers."""

import copy
import json
import re
import subprocess
import time

import yaml
from clients import (
    assert_rejected,
    certificates,
    no_failed_write,
    round_trip,
    sasl,
    tls,
)
from engine import ROOT, enter, sh
from klamm_nodes import wait_until
from pods import Kubelet, passes, secret

CHART = ROOT / "packaging/helm/klamm"
NAMESPACE = "shop"
DECLARATION = """
[topics.declared]
[users."Zoë"]
password-file = "/etc/klamm-passwords/admin-password"
[[acls]]
allow = "Zoë"
operation = "write"
topic = "declared"
"""
GATEWAY = 'receive.hook = { topic = "declared", verify = "hmac", signature-header = "X-S", secret-file = "hook" }'
CONNECTOR = {
    "connector.class": "http-sink",
    "topics": "declared",
    "http.url": "http://127.0.0.1:1",
    "http.signing.secret": "${directory:/etc/klamm-connect-secrets:hook}",
    "http.timeout.ms": 5000,
}
FEW_PARTITIONS = {
    "offsets.topic.num.partitions": 3,
    "group.initial.rebalance.delay.ms": 0,
}


def helm_template(values):
    command = [
        "helm",
        "template",
        "bus",
        CHART,
        "--namespace",
        NAMESPACE,
        "--values",
        "-",
    ]
    return subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, check=False
    )


def render(values):
    done = helm_template(values)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {(it["kind"], it["metadata"]["name"]): it for it in objects}


def pods_of(stateful_set):
    spec = stateful_set["spec"]
    first = spec.get("ordinals", {}).get("start", 0)
    for index in range(first, first + spec["replicas"]):
        pod = copy.deepcopy(spec["template"])
        pod["metadata"] |= {
            "name": f"{stateful_set['metadata']['name']}-{index}",
            "namespace": NAMESPACE,
        }
        pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] = str(index)
        pod["spec"]["subdomain"] = spec["serviceName"]
        for claim in spec["volumeClaimTemplates"]:
            pod["spec"]["volumes"].append(
                {"name": claim["metadata"]["name"], "persistentVolumeClaim": {}}
            )
        yield pod


class Release:
    def __init__(self, *secrets):
        self.secrets = {("Secret", it["metadata"]["name"]): it for it in secrets}
        self.kubelet = Kubelet(lambda kind, name: self.objects[kind, name])
        self.containers = {}

    def apply(self, values):
        """Starts the pods that are not running yet."""
        self.objects = render(values) | self.secrets
        sets = [it for (kind, _), it in self.objects.items() if kind == "StatefulSet"]
        self.pods = {pod["metadata"]["name"]: pod for it in sets for pod in pods_of(it)}
        new = [name for name in self.pods if name not in self.containers]
        for name in new:
            self.start(name)
        for name in new:
            self.kubelet.publish(self.pods[name], self.containers[name])

    def wait_until_ready(self):
        for name in self.pods:
            self.wait_for(name, "readinessProbe")

    def start(self, name):
        service = self.objects.get(("Service", f"{name}-external"))
        ports = service and {
            port["nodePort"]: port["port"] for port in service["spec"]["ports"]
        }
        self.containers[name] = self.kubelet.start(self.pods[name], ports)

    def run_job(self, kind, name):
        spec = self.objects[kind, name]["spec"]
        pod = (spec["jobTemplate"]["spec"] if kind == "CronJob" else spec)["template"]
        assert self.objects["Service", "bus-klamm"]["spec"]["selector"].items() - pod["metadata"]["labels"].items()
        return self.kubelet.run(pod | {"metadata": pod["metadata"] | {"name": name, "namespace": NAMESPACE}})

    def wait_for(self, name, probe):
        pod, container = self.pods[name], self.containers[name]
        wait_until(
            f"{name} passes its {probe}",
            lambda: passes(pod, container, probe) or not container.is_running(),
        )
        assert container.is_running()

    def restart(self, name):
        """Replaces a pod. For a moment, its name still points to the old address."""
        self.containers[name].stop()
        self.start(name)
        self.wait_for(name, "livenessProbe")
        time.sleep(1)
        assert (
            "resolves to another machine"
            in self.containers[name].try_exec("klamm", "probe").stdout
        )
        assert not passes(self.pods[name], self.containers[name], "readinessProbe")
        self.kubelet.publish(self.pods[name], self.containers[name])
        self.wait_for(name, "readinessProbe")

    def send_first_message(self):
        self.wait_until_ready()
        container = self.containers["bus-klamm-0"]
        notes = (CHART / "templates/NOTES.txt").read_text()
        config = re.search(r'"(--command-config \S+)"', notes)[1].split()
        container.exec("klamm", "produce", "greetings", *config, stdin="hello\n")
        assert (
            container.exec(
                "klamm", "consume", "greetings", "--from-beginning", "--exit", *config
            )
            == "hello\n"
        )


def generated_files_are_current():
    sh(f"""cd '{ROOT}'
        helm lint --strict '{CHART}'
        packaging/kubernetes/render | diff - packaging/kubernetes/klamm.yaml""")
    version = re.search(
        r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE
    )[1]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == version
    for file in (ROOT / "packaging/compose").iterdir():
        assert f"klamm:{version}" in file.read_text(), file


def bad_values_name_the_fix():
    for values, advice in [
        ({"nodes": 2}, "a quorum needs 1, 3 or 5 voters"),
        ({"node": 3}, "'node' not allowed"),
        ({"clusterId": "mine"}, "clusterId"),
        ({"external": {"type": "NodePort"}}, "set tls.secretName and auth.secretName"),
        (
            {"external": {"type": "LoadBalancer", "insecure": True}},
            "needs external.domain",
        ),
        ({"config": {"listeners": "A://:1"}}, "the chart sets listeners itself"),
        (
            {"config": {"log": {"retention": {"hours": 1}}}},
            "write each key in one piece",
        ),
        ({"serviceAccount": {"annotations": {"a": "b"}}}, "serviceAccount.create=true"),
        ({"apply": {"args": ["--prune"]}}, "without apply.file"),
        ({"backup": {"schedule": "@daily"}}, "set backup.url or backup.claimName"),
        ({"backup": {"url": "s3://b", "keep": "30"}}, "/backup/keep"),
        ({"backup": {"url": "s3://b", "store": {"secret.key": "x"}}}, "backup.secretName"),
        ({"extraVolumes": [{"name": "data"}]}, "choose another name"),
        (
            {"extraVolumeMounts": [{"name": "keys", "mountPath": "/keys"}]},
            "add it to extraVolumes",
        ),
        (
            {"extraVolumeMounts": [{"name": "data", "mountPath": "/etc/klamm/"}]},
            "choose another mountPath",
        ),
    ]:
        done = helm_template(values)
        assert done.returncode == 1 and advice in done.stderr, done.stderr


def values_reach_the_manifests():
    config = {
        "log.retention.bytes": 10**10,
        "log.cleanup.policy": ["compact", "delete"],
        "super.users": ["User:a\\,b", "User:c"],
    }
    objects = render(
        {
            "config": config,
            "auth": {"secretName": "users"},
            "external": {
                "type": "LoadBalancer",
                "domain": "example.org",
                "insecure": True,
            },
            "monitoring": {
                "serviceMonitor": True,
                "alertRules": True,
                "labels": {"release": "prometheus"},
            },
        }
    )
    lines = objects["ConfigMap", "bus-klamm"]["data"]["server.properties"].splitlines()
    assert "log.retention.bytes=10000000000" in lines
    assert "log.cleanup.policy=compact,delete" in lines
    assert r"super.users=User:admin;User:node;User:a\\,b;User:c" in lines
    assert (
        "bus-klamm-2.example.org"
        in objects["Service", "bus-klamm-2-external"]["metadata"][
            "annotations"
        ].values()
    )
    rules = yaml.safe_load((ROOT / "packaging/prometheus-alerts.yml").read_text())
    assert objects["PrometheusRule", "bus-klamm"]["spec"] == rules
    selector = objects["ServiceMonitor", "bus-klamm"]["spec"]["selector"]["matchLabels"]
    assert selector == objects["Service", "bus-klamm"]["metadata"]["labels"]


def cloud_credentials_reach_nodes_and_brokers():
    role = {"eks.amazonaws.com/role-arn": "arn:aws:iam::111122223333:role/klamm"}
    values = {
        "brokers": 1,
        "serviceAccount": {"create": True, "annotations": role},
        "podLabels": {"azure.workload.identity/use": True},
        "env": [{"name": "HTTPS_PROXY", "value": "http://proxy.example.org:3128"}],
        "envFrom": [{"secretRef": {"name": "variables"}}],
        "extraVolumes": [{"name": "keys", "secret": {"secretName": "keys"}}],
        "extraVolumeMounts": [{"name": "keys", "mountPath": "/etc/klamm-bucket"}],
    }
    objects = render(values)
    assert objects["ServiceAccount", "bus-klamm"]["metadata"]["annotations"] == role
    for name in ["bus-klamm", "bus-klamm-broker"]:
        pod = objects["StatefulSet", name]["spec"]["template"]
        assert pod["metadata"]["labels"]["azure.workload.identity/use"] == "true"
        assert pod["spec"]["serviceAccountName"] == "bus-klamm"
        assert pod["spec"]["automountServiceAccountToken"] is False
        assert pod["spec"]["volumes"][1:] == values["extraVolumes"]
        [container] = pod["spec"]["containers"]
        assert container["volumeMounts"][2:] == values["extraVolumeMounts"]
        assert container["env"][-1:] == values["env"]
        assert container["envFrom"] == values["envFrom"]


def service_account_is_created_only_on_request():
    for account, created in [
        ({}, []),
        ({"name": "mine", "automountToken": True}, []),
        ({"name": "mine", "create": True}, ["mine"]),
    ]:
        objects = render({"serviceAccount": account})
        assert [name for kind, name in objects if kind == "ServiceAccount"] == created
        pod = objects["StatefulSet", "bus-klamm"]["spec"]["template"]["spec"]
        assert pod.get("serviceAccountName") == account.get("name")
        assert pod["automountServiceAccountToken"] == ("automountToken" in account)


def mirror_is_optional_and_separate_from_the_nodes() -> None:
    name = "bus-klamm-mirror"
    values = {
        "tls": {"secretName": "tls"},
        "auth": {"secretName": "users"},
        "monitoring": {"serviceMonitor": True},
    }
    mirror = {"from": "main:9092", "secretName": "main", "args": ["--topics=a,b"]}
    objects = render(values | {"mirror": mirror})
    pod = objects.pop(("Deployment", name))["spec"]["template"]
    service = objects.pop(("Service", name))
    monitor = objects.pop(("ServiceMonitor", name))
    assert objects == render(values)

    labels = pod["metadata"]["labels"]
    assert service["spec"]["selector"] == labels
    assert monitor["spec"]["selector"]["matchLabels"] == service["metadata"]["labels"]
    assert objects["Service", "bus-klamm"]["spec"]["selector"].items() - labels.items()
    assert objects["PodDisruptionBudget", "bus-klamm"]["spec"]["selector"]["matchLabels"].items() - labels.items()

    [container] = pod["spec"]["containers"]
    assert "livenessProbe" not in container
    assert container["args"][2:] == [
        "--from=main:9092",
        "--from-config=/etc/klamm-source/client.properties",
        "--topics=a,b",
    ]
    properties = objects["ConfigMap", "bus-klamm"]["data"]["client.properties"]
    assert set(re.findall(r"env:(\w+)", properties)) <= {variable["name"] for variable in container["env"]}
    for volumes in (container["volumeMounts"], pod["spec"]["volumes"]):
        assert [volume["name"] for volume in volumes] == ["config", "tls", "source"]


def values_as_people_write_them():
    empty = {
        "config": None,
        "affinity": None,
        "serviceAccount": None,
        "mirror": None,
        "apply": None,
        "backup": None,
        "envFrom": None,
        "extraVolumes": None,
        "extraVolumeMounts": None,
        "external": {"type": None},
        "monitoring": {"labels": None},
    }
    assert render(empty) == render({})
    objects = render(
        {"podAnnotations": {"scrape": True}, "affinity": {"nodeAffinity": {}}}
    )
    pod = objects["StatefulSet", "bus-klamm"]["spec"]["template"]
    assert pod["metadata"]["annotations"]["scrape"] == "true"
    assert set(pod["spec"]["affinity"]) == {"nodeAffinity", "podAntiAffinity"}
    for release in ["1bus", "a" * 53]:
        options = "--set brokers=1,mirror.from=main:9092,external.type=NodePort,external.insecure=true"
        for it in yaml.safe_load_all(
            sh(f"helm template {release} '{CHART}' {options}")
        ):
            assert re.fullmatch("[a-z][a-z0-9-]{0,62}", it["metadata"]["name"])


def one_node_grows_to_three():
    release = Release()
    release.apply({"nodes": 1, "config": FEW_PARTITIONS})
    release.send_first_message()
    enter_network = f"nsenter --net --target {release.containers['bus-klamm-0'].pid}"
    if "::1" in sh(f"{enter_network} ip address show lo"):
        sh(f"{enter_network} bash -c '</dev/tcp/::1/8080'")
    release.apply({"config": FEW_PARTITIONS})
    release.restart("bus-klamm-0")
    release.wait_until_ready()
    round_trip(f"bus-klamm.{NAMESPACE}.svc:9092", replicas=3)


def secured_cluster_restarts_without_a_failed_write():
    folder = certificates(f"*.bus-klamm.{NAMESPACE}.svc", f"bus-klamm.{NAMESPACE}.svc")
    password = 'p, "w" \\ $(X) ${y}'
    release = Release(
        secret(
            "tls",
            **{
                name: (folder / name).read_text()
                for name in ["ca.crt", "tls.crt", "tls.key"]
            },
        ),
        secret(
            "users", **{"admin-password": password, "node-password": password[::-1]}
        ),
        secret("gateway", username="Zoë", password=password, hook="shared"),
    )
    release.apply(
        {
            "brokers": 1,
            "config": FEW_PARTITIONS,
            "tls": {"secretName": "tls"},
            "auth": {"secretName": "users"},
            "external": {"type": "NodePort", "host": "localhost"},
            "apply": {"file": DECLARATION, "secretName": "users"},
            "gateway": {"file": GATEWAY, "secretName": "gateway"},
            "connect": {"replicas": 1, "secretName": "gateway", "connectors": {"hook": CONNECTOR}},
            "backup": {"claimName": "backups", "keep": "1d", "restoreArgs": ["--rename=greetings=restored"]},
        }
    )
    release.send_first_message()
    admin = tls(folder, "SASL_SSL") | sasl("SCRAM-SHA-512", "admin", password)
    round_trip("localhost:31100", admin, replicas=4)
    assert_rejected("localhost:31000", admin | {"sasl.password": "guess"})
    assert "made 4 changes" in release.run_job("Job", "bus-klamm-apply")
    release.objects["Deployment", "bus-klamm-gateway"]["spec"]["template"]["spec"]["containers"][0]["args"] += ["--check"]
    assert "in order" in release.run_job("Deployment", "bus-klamm-gateway")
    pod = release.objects["Deployment", "bus-klamm-connect"]["spec"]["template"]
    worker = release.kubelet.start(pod | {"metadata": pod["metadata"] | {"name": "worker", "namespace": NAMESPACE}})
    wait_until(worker.log, lambda: "is running connectors" in worker.stdout() or not worker.is_running())
    assert worker.is_running(), worker.log()
    assert "its own login" in helm_template({"auth": {"secretName": "users"}, "gateway": {"file": GATEWAY}}).stderr
    assert "removed nothing" in release.run_job("CronJob", "bus-klamm-backup")
    assert "FAULTS" in release.run_job("CronJob", "bus-klamm-verify")
    assert "restored 1 topic" in release.run_job("CronJob", "bus-klamm-restore")
    with no_failed_write(f"bus-klamm.{NAMESPACE}.svc:9092", admin):
        for name in reversed(release.pods):
            release.restart(name)


enter(
    generated_files_are_current,
    bad_values_name_the_fix,
    values_reach_the_manifests,
    cloud_credentials_reach_nodes_and_brokers,
    service_account_is_created_only_on_request,
    mirror_is_optional_and_separate_from_the_nodes,
    values_as_people_write_them,
    one_node_grows_to_three,
    secured_cluster_restarts_without_a_failed_write,
)
