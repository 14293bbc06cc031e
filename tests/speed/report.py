"""The costs of a feature at both sizes, and their table."""

from dataclasses import dataclass

# Smaller CPU times are mostly noise, so a ratio counts them as this much.
RESOLUTION_MS = 1.0


@dataclass
class Cost:
    """In milliseconds. All but `wall` are CPU time."""

    client: float
    replica: float
    agent: float
    wall: float
    # The CPU time of the first round, which finds no cached result.
    first: float = 0

    def cpu(self) -> float:
        return self.client + self.replica + self.agent


@dataclass
class Row:
    feature: str
    ratio: float
    usual: Cost
    large: Cost


def worst_first(usual: dict[str, Cost], large: dict[str, Cost]) -> list[Row]:
    rows = []
    for feature, cost in large.items():
        ratio = max(cost.cpu(), RESOLUTION_MS) / max(usual[feature].cpu(), RESOLUTION_MS)
        rows.append(Row(feature, ratio, usual[feature], cost))
    return sorted(rows, key=lambda row: row.large.cpu(), reverse=True)


def table(rows: list[Row], instances: tuple[int, int]) -> str:
    def line(*groups: list[str], feature: str) -> str:
        return " |".join("".join(f"{cell:>8}" for cell in group) for group in groups) + f"  {feature}"

    def cells(cost: Cost) -> list[str]:
        times = (cost.cpu(), cost.client, cost.replica, cost.agent, cost.first, cost.wall)
        return [f"{time:.1f}" if time < 10 else f"{time:.0f}" for time in times]

    titles = ["CPU", "client", "replica", "agent", "first", "wall"]
    lines = [
        " |".join(f"{f'ms with {count} instances':>{8 * len(titles)}}" for count in instances) + " |",
        line(titles, titles, ["ratio"], feature="feature"),
    ]
    lines += [line(cells(row.usual), cells(row.large), [f"{row.ratio:.1f}"], feature=row.feature) for row in rows]
    return "\n".join(lines)
