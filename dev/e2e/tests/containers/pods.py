"""The part of a kubelet that the chart needs: it turns a pod's specification into a container."""

import base64
import re
import ssl
import urllib.request

from engine import Container, new_folder, set_name

HOST_IP = "127.0.0.1"


class Kubelet:
    """`find(kind, name)` returns the ConfigMap or the Secret that a pod refers to."""

    def __init__(self, find):
        self.find = find
        self.claims = {}
        self.addresses = {}

    def start(self, pod, ports=None):
        """Starts a pod with a new address. Its name keeps the old one until `publish` is called."""
        (container,) = pod["spec"]["containers"]
        return self._start_container(pod, container, ports)

    def run(self, pod):
        """Runs the containers of a job's pod one after another, and returns their output."""
        output = ""
        for spec in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            container = self._start_container(pod, spec, None)
            assert container.wait() == 0, container.log()
            output += container.stdout()
        return output

    def _start_container(self, pod, container, ports):
        metadata, spec = pod["metadata"], pod["spec"]
        assert spec["securityContext"]["runAsNonRoot"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        mounts = {
            mount["mountPath"]: self._volume(metadata["name"], volumes[mount["name"]])
            for mount in container["volumeMounts"]
        }
        return Container(
            container["image"].split(":")[0],
            metadata["name"],
            self._environment(metadata, container),
            entrypoint=container.get("command"),
            command=container.get("args"),
            mounts=mounts,
            ports=ports,
            user=spec["securityContext"]["runAsUser"],
            group=spec["securityContext"]["runAsGroup"],
            is_read_only=container["securityContext"]["readOnlyRootFilesystem"],
            has_dns_name=False,
        )

    def publish(self, pod, container):
        """Updates the names of the pod and of its headless Service."""
        service = f"{pod['spec']['subdomain']}.{pod['metadata']['namespace']}.svc"
        self.addresses[container.hostname] = container.address
        set_name(f"{container.hostname}.{service}", container.address)
        set_name(service, *self.addresses.values())

    def _secret(self, name, key):
        return base64.b64decode(self.find("Secret", name)["data"][key]).decode()

    def _volume(self, pod_name, volume):
        if "persistentVolumeClaim" in volume:
            return self.claims.setdefault(volume["persistentVolumeClaim"].get("claimName", pod_name), new_folder())
        if "configMap" in volume:
            files = self.find("ConfigMap", volume["configMap"]["name"])["data"]
        elif "projected" in volume:
            config_map, secret = volume["projected"]["sources"]
            name = secret["secret"]["name"]
            files = {key: self._secret(name, key) for key in self.find("Secret", name)["data"]}
            files |= self.find("ConfigMap", config_map["configMap"]["name"])["data"]
        else:
            secret = volume["secret"]
            all_items = [{"key": key, "path": key} for key in self.find("Secret", secret["secretName"])["data"]]
            files = {
                item["path"]: self._secret(secret["secretName"], item["key"])
                for item in secret.get("items", all_items)
            }
        folder = new_folder()
        (folder / "..data").mkdir()
        for name, text in files.items():
            (folder / "..data" / name).write_text(text)
            (folder / name).symlink_to(f"..data/{name}")
        return folder

    def _environment(self, metadata, container):
        fields = {
            "metadata.name": metadata["name"],
            "metadata.namespace": metadata["namespace"],
            "status.hostIP": HOST_IP,
        } | {
            f"metadata.labels['{name}']": value
            for name, value in metadata["labels"].items()
        }
        environment = {}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = fields[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                value = self._secret(
                    source["secretKeyRef"]["name"], source["secretKeyRef"]["key"]
                )
            else:
                # As in Kubernetes, a variable can only refer to those before it.
                value = re.sub(
                    r"\$\((\w+)\)",
                    lambda match: environment[match[1]],
                    variable["value"],
                )
            environment[variable["name"]] = value
        return environment


def passes(pod, container, probe):
    """Runs one of the pod's HTTP probes once."""
    (spec,) = pod["spec"]["containers"]
    get = spec[probe]["httpGet"]
    (port,) = [
        port["containerPort"] for port in spec["ports"] if port["name"] == get["port"]
    ]
    url = f"{get['scheme'].lower()}://{container.address}:{port}{get['path']}"
    https = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        opener.open(url, timeout=spec[probe]["timeoutSeconds"]).close()
    except OSError:
        return False
    return True


def secret(name, **data):
    encoded = {
        key: base64.b64encode(value.encode()).decode() for key, value in data.items()
    }
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "data": encoded,
    }
