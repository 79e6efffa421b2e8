"""Draws the throughput of the benchmark `writes` as bars. Usage: chart.py RESULTS.json > docs/writes.svg

RESULTS.json is the file of `--json`. A bar is the median of the runs; its line spans all of them.
"""

import json
import sys
from html import escape
from pathlib import Path

# The start of a store's name, its colour, and what the legend adds. Colour-blind readers can tell them apart.
STORES = [
    ("etcd", "#999999", ""),
    ("ratoon", "#56b4e9", ", the same kind of calls"),
    ("ratoon, multiplexed", "#0072b2", " (another protocol)"),
]
# In pixels.
WIDTH, LEFT, RIGHT, TOP, BAR, GAP = 760, 200, 110, 64, 17, 14


def rates_of(rows, load):
    """The name and the rates of each store, in the order of STORES."""
    rates = {row["store"]: row["operations_per_second"] for row in rows if row["load"] == load}
    names = [min((name for name in rates if name.startswith(start)), default=None) for start, _, _ in STORES]
    if None in names:
        sys.exit(f"the results lack a store for `{load}`")
    return [(name, rates[name]) for name in names]


def text(x, y, content, attributes=""):
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes}>{escape(content)}</text>'


def box(x, y, width, height, colour):
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}" fill="{colour}"/>'


def legend(names):
    x = 16
    for name, (_, colour, remark) in zip(names, STORES):
        yield box(x, 35, 12, 12, colour)
        yield text(x + 17, 46, name + remark)
        x += 40 + 7 * len(name + remark)


def bars(top, load, stores, pixels_per_operation):
    yield text(LEFT - 10, top + 1.5 * BAR + 4, load, ' text-anchor="end"')
    peer = stores[0][1]["median"]
    for number, ((_, rates), (_, colour, _)) in enumerate(zip(stores, STORES)):
        y = top + number * BAR
        low, median, high = (rates[key] * pixels_per_operation for key in ("min", "median", "max"))
        ratio = f" ({rates['median'] / peer:.1f}x)" if number else ""
        yield box(LEFT, y, median, BAR - 2, colour)
        yield box(LEFT + low, y + BAR / 2 - 1, high - low, 1, "#222222")
        yield text(LEFT + high + 6, y + BAR - 5, f"{round(rates['median'], -2):,.0f}{ratio}")


def chart(rows):
    loads = [row["load"] for row in rows if row["store"] == "ratoon, multiplexed"]
    groups = {load: rates_of(rows, load) for load in loads}
    highest = max(rates["max"] for stores in groups.values() for _, rates in stores)
    group_height = len(STORES) * BAR + GAP
    height = TOP + len(groups) * group_height
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" '
        'font-family="sans-serif" font-size="13" fill="#222222">'
    )
    yield box(0, 0, WIDTH, height, "#ffffff")
    yield text(16, 22, "Operations/s: three nodes with TLS and their clients on one machine", ' font-weight="bold"')
    yield from legend(name for name, _ in groups[loads[0]])
    for number, (load, stores) in enumerate(groups.items()):
        yield from bars(TOP + number * group_height, load, stores, (WIDTH - LEFT - RIGHT) / highest)
    yield "</svg>"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print("\n".join(chart(json.loads(Path(sys.argv[1]).read_text())["writes"]["rows"])))
