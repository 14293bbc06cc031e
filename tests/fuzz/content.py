"""Sees to it that the fuzzer compares records with the document, and not refusals and empty lists alone.

    content.py plain < DOCUMENT    the document without the optional parameters, whose random values select nothing
    content.py large < DOCUMENT    a regular expression for the operations whose bodies have many fields
    content.py check < HAR         fails unless nodes, workloads and instances were answered, singly and in lists
"""

import base64
import json
import re
import sys
from urllib.parse import urlsplit

WANTED = ["nodes", "nodes/node-1", "workloads", "workloads/hello", "instances", "instances/hello-1"]
FIELDS_MAX = 100


def plain(document):
    for place in document["paths"].values():
        for operation in place.values():
            operation["parameters"] = [one for one in operation["parameters"] if one.get("required")]
    json.dump(document, sys.stdout)


def fields(value, schemas, parents=()):
    """Counts the fields of a schema at every depth. Those of a shared schema count at each use."""
    if isinstance(value, list):
        return sum(fields(item, schemas, parents) for item in value)
    if not isinstance(value, dict):
        return 0

    count = len(value.get("properties", {})) + fields(list(value.values()), schemas, parents)
    name = value.get("$ref", "").rpartition("/")[2]
    if name and name not in parents:
        count += fields(schemas[name], schemas, (*parents, name))
    return count


def large(document):
    names = []
    for place in document["paths"].values():
        for operation in place.values():
            if fields(operation.get("requestBody"), document["components"]["schemas"]) > FIELDS_MAX:
                names.append(re.escape(operation["operationId"]))
    print("|".join(names))


def check(har):
    lacking = {f"/api/compute/{path}" for path in WANTED}
    for entry in har["log"]["entries"]:
        path, answer = urlsplit(entry["request"]["url"]).path, entry["response"]
        if path in lacking and entry["request"]["method"] == "GET" and answer["status"] == 200:
            content = answer["content"]
            body = json.loads(base64.b64decode(content["text"]) if content.get("encoding") else content["text"])
            if body.get("items") or body.get("id"):
                lacking.remove(path)
    if lacking:
        sys.exit(f"the fuzzer saw no record at {', '.join(sorted(lacking))}")


{"plain": plain, "large": large, "check": check}[sys.argv[1]](json.load(sys.stdin))
