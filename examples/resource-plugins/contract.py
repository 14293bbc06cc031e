"""The calls of a resource plugin, for resources that are counted.

A plugin subclasses `Plugin`, says how requests are read and granted, and calls `main`.
Its ledger is one file for each node, below `.state` in the working directory. The
cluster overwrites the ledger before it asks anything, so losing it does no harm.
"""

import json
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from urllib.parse import quote

Doc = dict[str, Any]

UNLIMITED = 1_000_000


class RefusedError(Exception):
    """A request that is invalid or does not fit. The user sees its message."""


def combine(left: Doc, right: Doc, sign: int = 1) -> Doc:
    """Add or subtract the numbers of two documents, leaving out zeros."""
    result = dict(left)
    for key, value in right.items():
        if isinstance(value, dict):
            result[key] = combine(result.get(key, {}), value, sign)
        else:
            result[key] = result.get(key, 0) + sign * value
    return {key: value for key, value in result.items() if value}


def total(documents: Iterable[Doc] | None) -> Doc:
    """Sum documents."""
    result: Doc = {}
    for document in documents or []:
        result = combine(result, document or {})
    return result


def figures(document: Doc, at: str = "") -> dict[str, int]:
    """List the numbers of a document by path."""
    found: dict[str, int] = {}
    for key, value in document.items():
        if isinstance(value, dict):
            found |= figures(value, f"{at}{key}.")
        else:
            found[at + key] = value
    return found


def positive(document: Doc) -> Doc:
    """Return the document, unless it has a negative number."""
    for path, value in figures(document).items():
        if value < 0:
            raise RefusedError(f"{path} must not be negative")
    return document


class Plugin(ABC):
    """A resource plugin. Capacity, usage and allocations are documents of numbers."""

    name: str
    idle_priority: int

    @abstractmethod
    def parse(self, request: Doc) -> Doc:
        """Read a request or a capacity, or raise `RefusedError`."""

    @abstractmethod
    def amount(self, document: Doc) -> int:
        """Reduce a document to one number, for load and metrics."""

    @abstractmethod
    def copies(self, capacity: Doc, usage: Doc, request: Doc) -> int:
        """Count how many copies of a request that is not empty fit."""

    @abstractmethod
    def grant(self, capacity: Doc, usage: Doc, request: Doc) -> tuple[Doc, Doc]:
        """Return what one copy is charged, and what its driver is told."""

    def detect(self, info: Doc) -> Doc:
        """Derive the capacity of a new node from what its agent reports."""
        return {}

    def path(self, node: str) -> Path:
        return Path(".state", self.name, f"{quote(node, safe='')}.json")

    def load(self, node: str) -> Doc:
        try:
            ledger: Doc = json.loads(self.path(node).read_text())
        except FileNotFoundError:
            raise RefusedError(f"node {node} is unknown") from None
        return ledger

    def save(self, node: str, capacity: Doc, usage: Doc) -> Doc:
        ledger = {"capacity": capacity, "usage": usage}
        path = self.path(node)
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_suffix(f".{os.getpid()}")
        draft.write_text(json.dumps(ledger))
        draft.replace(path)
        return ledger

    def fit(self, capacity: Doc, usage: Doc, request: Doc) -> int:
        return max(0, self.copies(capacity, usage, request)) if request else UNLIMITED

    def share(self, part: Doc, capacity: Doc) -> float:
        return self.amount(part) / max(1, self.amount(capacity))

    def add_node(self, call: Doc) -> Doc:
        if self.path(call["nodename"]).exists():
            raise RefusedError("the node already exists")
        given = positive(self.parse(call.get("resource") or {}))
        capacity = given or self.detect(call.get("info") or {})
        return self.save(call["nodename"], capacity, {})

    def remove_node(self, call: Doc) -> Doc:
        self.path(call["nodename"]).unlink(missing_ok=True)
        return {}

    def get_nodes_deploy_capacity(self, call: Doc) -> Doc:
        request = positive(self.parse(call.get("workload_resource") or {}))
        nodes = {}
        for node in call["nodenames"]:
            ledger = self.load(node)
            capacity, usage = ledger["capacity"], ledger["usage"]
            if count := self.fit(capacity, usage, request):
                nodes[node] = {
                    "capacity": count,
                    "usage": self.share(usage, capacity),
                    "rate": self.share(request, capacity),
                    "weight": 1,
                }
        count = sum(int(node["capacity"]) for node in nodes.values())
        return {"nodes_deploy_capacity_map": nodes, "total": count}

    def change(self, call: Doc, field: str, given: Doc) -> Doc:
        ledger = self.load(call["nodename"])
        before = ledger[field]
        sign = 1 if call.get("incr") else -1
        after = combine(before, given, sign) if call.get("delta") else given
        ledger[field] = positive(after)
        self.save(call["nodename"], **ledger)
        return {"before": before, "after": after}

    def set_node_resource_capacity(self, call: Doc) -> Doc:
        given = call.get("resource") or self.parse(call.get("resource_request") or {})
        return self.change(call, "capacity", given)

    def set_node_resource_usage(self, call: Doc) -> Doc:
        given = call.get("resource") or total(call.get("workloads_resource"))
        return self.change(call, "usage", given)

    def get_node_resource_info(self, call: Doc) -> Doc:
        ledger = self.load(call["nodename"])
        noted = figures(ledger["usage"])
        held = figures(total(call.get("workloads_resource")))
        diffs = [
            f"{path} is {noted.get(path, 0)}, but instances hold {held.get(path, 0)}"
            for path in sorted(noted.keys() | held.keys())
            if noted.get(path, 0) != held.get(path, 0)
        ]
        return {**ledger, "diffs": diffs}

    def set_node_resource_info(self, call: Doc) -> Doc:
        self.save(call["nodename"], call["capacity"] or {}, call["usage"] or {})
        return {}

    def fix_node_resource(self, call: Doc) -> Doc:
        info = self.get_node_resource_info(call)
        usage = total(call.get("workloads_resource"))
        return info | self.save(call["nodename"], info["capacity"], usage)

    def get_most_idle_node(self, call: Doc) -> Doc:
        def load(node: str) -> float:
            ledger = self.load(node)
            return self.share(ledger["usage"], ledger["capacity"])

        node = min(call["nodenames"], key=load, default="")
        return {"nodename": node, "priority": self.idle_priority}

    def calculate_deploy(self, call: Doc) -> Doc:
        request = positive(self.parse(call.get("workload_resource_request") or {}))
        ledger = self.load(call["nodename"])
        capacity, usage = ledger["capacity"], ledger["usage"]
        if self.fit(capacity, usage, request) < call["deploy_count"]:
            raise RefusedError(f"not enough {self.name}")
        resources, engines = [], []
        for _ in range(call["deploy_count"]):
            resource, engine = self.grant(capacity, usage, request)
            usage = combine(usage, resource)
            resources.append(resource)
            engines.append(engine)
        return {"workloads_resource": resources, "engines_params": engines}

    def calculate_realloc(self, call: Doc) -> Doc:
        held = call.get("workload_resource") or {}
        more = self.parse(call.get("workload_resource_request") or {})
        request = positive(self.parse(combine(held, more)))
        ledger = self.load(call["nodename"])
        capacity, usage = ledger["capacity"], combine(ledger["usage"], held, -1)
        if self.fit(capacity, usage, request) < 1:
            raise RefusedError(f"not enough {self.name}")
        resource, engine = self.grant(capacity, usage, request)
        return {
            "engine_params": engine,
            "delta_resource": combine(resource, held, -1),
            "workload_resource": resource,
        }

    def calculate_remap(self, _call: Doc) -> Doc:
        return {"engine_params_map": {}}

    def get_metrics_description(self, _call: Doc) -> list[Doc]:
        labels = ["podname", "nodename"]
        texts = {"capacity": "What the node has", "usage": "What is allocated"}
        return [
            {"name": name, "help": text, "type": "gauge", "labels": labels}
            for name, text in texts.items()
        ]

    def get_metrics(self, call: Doc) -> list[Doc]:
        return [
            {
                "name": name,
                "labels": [node["podname"], node["nodename"]],
                "value": str(self.amount(document)),
            }
            for node in call["nodes"]
            for name, document in self.load(node["nodename"]).items()
        ]

    def main(self) -> None:
        """Run the verb of the command line, with JSON on standard input and output."""
        calls: list[Callable[[Doc], object]] = [
            self.add_node,
            self.remove_node,
            self.get_nodes_deploy_capacity,
            self.set_node_resource_capacity,
            self.get_node_resource_info,
            self.set_node_resource_info,
            self.set_node_resource_usage,
            self.get_most_idle_node,
            self.fix_node_resource,
            self.calculate_deploy,
            self.calculate_realloc,
            self.calculate_remap,
            self.get_metrics_description,
            self.get_metrics,
        ]
        verbs = {call.__name__.replace("_", "-"): call for call in calls}
        verb = " ".join(sys.argv[1:])
        if verb == "verbs":
            json.dump(list(verbs), sys.stdout)
        elif verb in verbs:
            try:
                json.dump(verbs[verb](json.load(sys.stdin)), sys.stdout)
            except (RefusedError, json.JSONDecodeError) as error:
                sys.exit(str(error))
        else:
            sys.exit(f"usage: {self.name} VERB, with one of: verbs, {', '.join(verbs)}")
