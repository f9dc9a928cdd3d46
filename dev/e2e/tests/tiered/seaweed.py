"""SeaweedFS on loopback, with the bucket `archive` and the access key `test`. Any other bucket is left to the caller."""

import contextlib
import json
import pathlib
import urllib.error
import urllib.request

from harness import opener
from klamm_nodes import Process, free_port

SECRET = "the+SECRET/key"


class Seaweed(Process):
    def __init__(self, bind="127.0.0.1", bucket="archive"):
        names = [f"{server}.port{kind}" for server in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        ports = {name: free_port() for name in [*names, "s3.port.iceberg"]}
        actions = [f"{action}:{bucket}" for action in ("Admin", "Read", "Write", "List")]
        identity = {"name": "test", "credentials": [{"accessKey": "test", "secretKey": SECRET}], "actions": actions}
        pathlib.Path("s3.json").write_text(json.dumps({"identities": [identity]}))
        pathlib.Path("seaweed").mkdir()
        options = ["-dir=seaweed", "-ip=127.0.0.1", f"-ip.bind={bind}", "-master.telemetry=false", "-s3"]
        options += ["-s3.config=s3.json", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]
        options += [f"-{name}={port}" for name, port in ports.items()]
        super().__init__("seaweed", ["weed", "server", *options], ports["s3.port"])
        self.ports = ports
        self.start().ready()
        self.bucket_url = f"http://127.0.0.1:{ports['filer.port']}/buckets/{bucket}/"
        if bucket == "archive":
            opener.open(urllib.request.Request(self.bucket_url, method="POST"), timeout=60).close()

    def names(self, folder):
        """Lists a folder of the bucket, which need not exist."""
        request = urllib.request.Request(f"{self.bucket_url}{folder}/", headers={"Accept": "application/json"})
        with contextlib.suppress(urllib.error.HTTPError), opener.open(request, timeout=60) as response:
            return [entry["FullPath"] for entry in json.load(response)["Entries"] or []]
        return []
