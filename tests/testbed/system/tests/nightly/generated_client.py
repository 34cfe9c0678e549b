"""Generates a client from a service's OpenAPI document, and calls every route with it.

The arguments are the URL and an administrator's key of a cluster of one node, and then those of a cluster of three.
"""

import importlib
import io
import json
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import httpx

STEPS = Path(__file__).parent.parent / "gate" / "api"
DATA = bytes(range(256)) * 64
OBJECT = {"bucket": "photos", "key": "a/b c"}

called = set()


def generate(url):
    text = httpx.get(f"{url}/api/v1/openapi.json").text
    Path("openapi.json").write_text(text)
    Path("config.yml").write_text("post_hooks: []")
    flags = "--path openapi.json --config config.yml --meta none --output-path generated --fail-on-warning"
    subprocess.run([sys.executable, "-m", "openapi_python_client", "generate", *flags.split()], check=True)

    sys.path.insert(0, ".")
    paths = json.loads(text)["paths"]
    return {path.removeprefix("/api/v1/"): it.get("get") or it["post"] for path, it in paths.items()}


def load(name):
    return importlib.import_module(f"generated.{name}")


class Api:
    def __init__(self, url, key):
        self.url = url
        self.key = key
        self.client = load("client").AuthenticatedClient(url, token=key, timeout=90)

    def send(self, route, body=None, **parameters):
        operation = ROUTES[route]
        module = load(f"api.{operation['tags'][0]}.{operation['operationId']}")
        if isinstance(body, bytes):
            parameters["body"] = load("types").File(io.BytesIO(body))
        elif body is not None:
            (model,) = (value for name, value in vars(module).items() if name.endswith("Body"))
            parameters["body"] = model.from_dict(body)

        called.add(route)
        return module.sync_detailed(client=self.client, **parameters)

    def call(self, route, body=None, status=200, **parameters):
        """Returns the answer, once it is clear that the client has chosen the right model and lost nothing."""
        response = self.send(route, body, **parameters)
        parsed = response.parsed
        assert response.status_code == status, (route, body, response.content)
        if isinstance(parsed, load("types").File):
            return parsed.payload.read()

        is_plan = status == 200 and parameters.get("dry_run", False)
        assert isinstance(parsed, load("models").DryRun) == is_plan, (route, parsed)
        again = [item.to_dict() for item in parsed] if isinstance(parsed, list) else parsed.to_dict()
        assert again == json.loads(response.content), (route, again, response.content)
        return parsed

    def take_steps(self, name):
        disk = self.call("disks").items[-1].disk
        for line in (STEPS / name).read_text().replace("DISK", disk).splitlines():
            status, route, body = line.split(" ", 2)
            self.call(route, json.loads(body), abs(int(status)), dry_run=True)
            if int(status) > 0:
                self.call(route, json.loads(body), int(status), wait=60)


def move_data(api, target):
    api.call("image/import", DATA, name="disk", pool="p")
    assert api.call("image/export", {"name": "disk"}) == DATA
    to = target.call("nodes").items[0].control
    api.call("image/send", {"image": "disk", "to": to, "to_key": target.key, "pool": "p"}, wait=60)

    api.call("s3/bucket-create", {"name": "photos", "owner": "anna"}, wait=60)
    assert api.call("s3/object-put", DATA, **OBJECT).size_bytes == len(DATA)
    assert api.call("s3/object-get", OBJECT) == DATA
    query = dict(parse_qsl(urlsplit(api.call("download/ticket", OBJECT).url).query))
    assert api.call("download", **query) == DATA
    api.call("s3/object-share", OBJECT | {"endpoint": "https://s3.example"}, wait=60)


def back_up(api, source):
    address = source.call("nodes").items[0].control
    key = source.call("key/create", {"name": "offsite", "role": "backup"}, wait=60).key
    source.call("image/create", {"name": "pulled", "pool": "p", "size": "1M"}, wait=60)
    api.call("backup/create", {"name": "j", "from": address, "from_key": key, "images": ["pulled"], "pool": "p"}, wait=60)
    api.call("backup/set", {"name": "j", "keep": 3}, wait=60)
    api.call("backup/run", {"name": "j"}, wait=60)
    api.call("backup/drill", {"job": "j", "prefix": "drill-"}, wait=60)
    api.call("backup/restore", {"job": "j", "as": "returned", "to": address, "to_key": source.key}, wait=60)
    source.call("backup/demote", {"images": ["pulled"]}, wait=60)
    api.call("backup/promote", {"job": "j"}, wait=60)
    api.call("backup/rm", {"name": "j"}, wait=60)


def use_session(api):
    session = Api(api.url, api.call("session/login", {"key": api.key}).session)
    task = session.call("trash/move", {"name": "b"}, 202, wait=0)
    while session.call("tasks/own/{id}", id=task.id).state == "running":
        time.sleep(0.1)
    assert session.call("tasks/own/{id}/cancel", id=task.id).state == "done"
    session.call("session/logout")
    session.call("session", status=401)


def read_everything(api):
    parameters = {
        "explain": {"subject": load("models").ExplainSubject("pool")},
        "bucket": {"name": "photos"},
        "objects": {"bucket": "photos", "prefix": "a/"},
        **dict.fromkeys(["image", "image/family"], {"name": "disk"}),
        **dict.fromkeys(["file-system", "quotas", "locks"], {"name": "home"}),
    }
    for route, operation in ROUTES.items():
        if "requestBody" not in operation and route not in ("download", "tasks/own/{id}"):
            api.call(route, **parameters.get(route, {}))


ROUTES = generate(sys.argv[1])
small = Api(*sys.argv[1:3])
large = Api(*sys.argv[3:5])

small.take_steps("everyday.steps")
large.take_steps("others.steps")
move_data(large, small)
back_up(large, small)
use_session(large)
read_everything(large)
large.call("s3/bucket-set", {"name": "photos", "versioning": "enabled"}, wait=60)
large.call("s3/object-rm", OBJECT, wait=60)
large.call("s3/object-restore", OBJECT, wait=60)

assert called == set(ROUTES), set(ROUTES) - called
print(f"{len(called)} routes work")
