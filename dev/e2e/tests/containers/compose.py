"""Runs the Compose files with Docker Compose, as the manual does."""

import json
import urllib.request

from clients import no_failed_write, round_trip
from engine import ROOT, docker_api, enter, sh


def project(name):
    """Starts a file's services, and returns the function that runs further commands on them."""

    def compose(arguments, stdin=""):
        return sh(f"docker-compose --file '{ROOT}/packaging/compose/{name}' {arguments} 2>&1", stdin)

    services = json.loads(compose("config --format json"))["services"].values()
    assert all(port["host_ip"] == "127.0.0.1" for service in services for port in service["ports"])
    compose("up --wait")
    return compose


def http(url, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read().decode()


@docker_api()
def single_node():
    compose = project("single-node.yaml")
    topic = round_trip("127.0.0.1:9092")
    assert http("http://localhost:8081/subjects/a-value/versions", {"schema": '"string"'}) == '{"id":1}'
    assert "WARN" not in compose("logs")

    compose("up --wait --force-recreate")
    other_service = "run --rm --no-TTY --entrypoint klamm klamm"
    assert "hello" in compose(f"{other_service} consume {topic} --from-beginning --exit -b klamm:19092")
    assert "a-value" in compose(f"{other_service} schema list --registry http://klamm:8081")
    assert topic in http("http://localhost:8080/c/local/topics")


@docker_api()
def cluster():
    compose = project("cluster.yaml")
    assert "Klamm" in http("http://localhost:8080/")
    with no_failed_write("127.0.0.1:19092,127.0.0.1:29092,127.0.0.1:39092"):
        for node in "klamm-1", "klamm-2", "klamm-3":
            compose(f"up --wait --force-recreate {node}")


enter(single_node, cluster)
