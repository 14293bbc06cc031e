"""Reads the tables of features, and runs one of their lines."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from cluster import API, Cluster

READ_ROUNDS = 3


@dataclass
class Feature:
    line: str
    rounds: int


def paragraphs(table: str) -> list[list[str]]:
    text = Path(__file__).with_name(table).read_text()
    return [[line for line in paragraph.splitlines() if not line.startswith("#")] for paragraph in text.split("\n\n")]


def selected(pattern: str) -> list[Feature]:
    """The reads that match, and then each paragraph of changes that has a match."""
    matches = re.compile(pattern).search
    features = []
    for paragraph in paragraphs("reads.txt"):
        features += [Feature(line, READ_ROUNDS) for line in paragraph if matches(line)]
    for paragraph in paragraphs("changes.txt"):
        if any(map(matches, paragraph)):
            features += [Feature(line, 1) for line in paragraph]
    return features


def run(cluster: Cluster, line: str) -> None:
    match shlex.split(line):
        case ["palisade", *arguments]:
            cluster.cli(*arguments)
        case ["page", path]:
            cluster.page(path)
        case ["scrape", "replica"]:
            cluster.request("GET", "/metrics")
        case ["scrape", "agent"]:
            cluster.scrape_agent()
        case ["GET" | "DELETE" as method, path]:
            cluster.request(method, API + path)
        case ["POST" | "PUT" | "PATCH" as method, path, body]:
            cluster.request(method, API + path, body)
        case _:
            raise ValueError(f"not a feature: {line}")
