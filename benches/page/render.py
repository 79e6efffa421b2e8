"""Writes docs/benchmarks.md and its plots from template.md and results.json."""

import json
import re
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path
from string import Template

from chart import Spread, chart, digits

HERE = Path(__file__).resolve().parent
DOCS = HERE.parents[1] / "docs"
RESULTS = json.loads((HERE / "results.json").read_text())
ETCD = f"etcd {RESULTS['setup']['peers']['etcd']}"
SYSTEMS = {"ratoon": "ratoon", "etcd": "etcd", "nats": "NATS", "vault": "Vault"}
LINKS = {
    "clean": "clean",
    "loss-cubic": "5% loss, TCP with Cubic",
    "loss-bbr": "5% loss, TCP with BBR",
    "cuts-silent": "cuts",
    "cuts-reset": "cuts that reset TCP",
    "kill-receiver": "the node is killed",
    "kill-source": "the source dies",
}
# Smaller differences count as even, whatever the spread is.
MARGIN = 1.1


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, row))} |" for row in [columns, *rows]]
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]])


def spread_of(figures: Iterable[float]) -> Spread:
    figures = list(figures)
    return Spread(statistics.median(figures), min(figures), max(figures))


def single(figure: float | str) -> Spread:
    return spread_of([float(figure)])


def parse_spread(cell: str) -> Spread:
    """Reads `2.5 (2.4..2.9)`."""
    return spread_of(map(float, re.findall(r"\d+(?:\.\d+)?", cell)))


def plot(name: str, title: str, names: list[str], groups: dict[str, list[Spread | None]]) -> str:
    path = DOCS / "benchmarks" / f"{name}.svg"
    path.parent.mkdir(exist_ok=True)
    path.write_text(chart(title, names, groups))
    return f"![{title}](benchmarks/{name}.svg)"


class Verdicts:
    """The table at the top. ratoon wins or loses only if the ranges of the runs do not overlap."""

    def __init__(self) -> None:
        self.rows: dict[str, list[list[str]]] = {"wins": [], "even": [], "loses": []}

    def more_is_better(self, what: str, own: Spread, peer: str, other: Spread) -> None:
        self.add(what, own, peer, other, above="wins", below="loses")

    def less_is_better(self, what: str, own: Spread, peer: str, other: Spread) -> None:
        self.add(what, own, peer, other, above="loses", below="wins")

    def add(self, what: str, own: Spread, peer: str, other: Spread, above: str, below: str) -> None:
        verdict = "even"
        if own.min > other.max and own.median > MARGIN * other.median:
            verdict = above
        elif other.min > own.max and other.median > MARGIN * own.median:
            verdict = below
        self.rows[verdict].append([what, digits(own.median), f"{peer}: {digits(other.median)}"])

    def table(self) -> str:
        rows = [
            [f"**{verdict}**" if number == 0 else "", *row]
            for verdict, group in self.rows.items()
            for number, row in enumerate(group)
        ]
        return table(["", "Measurement", "ratoon", "Peer"], rows)


def joins(verdicts: Verdicts) -> dict[str, str]:
    cells = {
        (cell["scenario"], cell["link"], cell["system"]): cell
        for cell in RESULTS["joins"]["cells"] + RESULTS["returns"]["cells"]
    }

    def shown(cell: dict) -> str:
        megabytes = f"{digits(cell['bytes_to_receiver'] / 1e6)} MB"
        return f"*unfinished*, {megabytes}" if cell["seconds"] is None else f"{cell['seconds']:.0f} s, {megabytes}"

    def scenario_table(scenario: str) -> str:
        rows = [[about, *(shown(cells[scenario, link, name]) for name in SYSTEMS)] for link, about in LINKS.items()]
        return table(["Link or fault", *SYSTEMS.values()], rows)

    def finished(system: str) -> Spread:
        return single(sum(cell["seconds"] is not None for key, cell in cells.items() if key[2] == system))

    def seconds(link: str, system: str) -> Spread | None:
        figure = cells["join", link, system]["seconds"]
        return None if figure is None else single(figure)

    def returned(system: str) -> Spread:
        return single(cells["return", "clean", system]["bytes_to_receiver"] / 1e6)

    for peer in "etcd", "nats":
        what = f"joins and returns that finish, of {2 * len(LINKS)}"
        verdicts.add(what, finished("ratoon"), SYSTEMS[peer], finished(peer), above="wins", below="loses")
        verdicts.less_is_better("a returning node, MB", returned("ratoon"), SYSTEMS[peer], returned(peer))
    verdicts.less_is_better("a join on a clean link, s", seconds("clean", "ratoon"), "etcd", seconds("clean", "etcd"))

    groups = {about: [seconds(link, name) for name in SYSTEMS] for link, about in LINKS.items()}
    return {
        "joins_plot": plot("joins", "Seconds until a new node has 40 MB", list(SYSTEMS.values()), groups),
        "joins": scenario_table("join"),
        "returns": scenario_table("return"),
    }


def bad_links(verdicts: Verdicts) -> dict[str, str]:
    shares: dict[str, list[Spread]] = {}
    for row in RESULTS["bad_links"]["rows"]:
        link = row["link"].replace(" %", "%")
        shares.setdefault(link, []).append(spread_of(100 * run["Ok"]["share"] for run in row["runs"]))
    for link in "10% loss", "1 Gbit/s, 10 ms, 0.1%":
        snapshot, tcp = shares[link]
        verdicts.more_is_better(f"share of a link of {link}, %", snapshot, "TCP with BBR", tcp)

    names = ["a snapshot", "TCP with BBR"]
    join, _, channel, copy = RESULTS["join"]["rows"]
    rates = [
        ["a join, from the node's start until it serves", Spread(**join["mib_per_second"])],
        ["QUIC alone, from memory to memory", Spread(**channel["mib_per_second"])],
        ["a local copy with fsync", Spread(**copy["mib_per_second"])],
    ]
    total, _, *parts = re.findall(r"\d+\.\d+", RESULTS["join"]["notes"][-1])
    work = ["a join, on both nodes together", "QUIC alone", "a local copy with fsync", "the checksums alone"]
    return {
        "bad_links_plot": plot("bad_links", "Share of the link's bandwidth, %", names, shares),
        "join": table(["On loopback", "MiB/s"], rates),
        "join_cpu": table(["Work", "CPU seconds per GiB"], zip(work, (single(total), *map(single, parts)))),
    }


def figure_of(benchmark: str, load: str, store: str, column: str) -> Spread:
    (row,) = (row for row in RESULTS[benchmark]["rows"] if (row["load"], row["store"]) == (load, store))
    return Spread(**row[column])


def loads_of(benchmark: str, store: str) -> dict[str, str]:
    """Each load, with a shorter name."""
    loads = (row["load"] for row in RESULTS[benchmark]["rows"] if row["store"] == store)
    return {load: re.sub(r" \d+ clients,", "", load).replace("ycsb-e", "scan") for load in loads}


def writes(verdicts: Verdicts) -> dict[str, str]:
    def rate(benchmark: str, load: str, store: str) -> Spread:
        return figure_of(benchmark, load, store, "operations_per_second")

    def p99(benchmark: str, load: str, store: str) -> Spread:
        return figure_of(benchmark, load, store, "p99_milliseconds")

    def loads_table(benchmark: str) -> str:
        rows = []
        for client, remark in ("ratoon", ""), ("ratoon, multiplexed", ", multiplexed"):
            for load, name in loads_of(benchmark, client).items():
                own, other = (rate(benchmark, load, store) for store in (client, ETCD))
                latencies = (p99(benchmark, load, store) for store in (client, ETCD))
                rows.append([name + remark, own, other, f"{own.median / other.median:.1f}", *latencies])
        return table(["Load", "ratoon, per s", "etcd, per s", "Ratio", "ratoon's p99, ms", "etcd's p99, ms"], rows)

    loads = loads_of("writes", "ratoon")
    for load, name in loads.items():
        verdicts.more_is_better(f"{name}, per s", rate("writes", load, "ratoon"), "etcd", rate("writes", load, ETCD))
    put = next(iter(loads))
    verdicts.less_is_better("p99 of a put, ms", p99("writes", put, "ratoon"), "etcd", p99("writes", put, ETCD))
    own_disk, other_disk = (single(RESULTS["writes"]["disk_bytes_per_put"][store] / 1e3) for store in ("ratoon", ETCD))
    verdicts.less_is_better("disk writes of a node per put, kB", own_disk, "etcd", other_disk)

    stores = ["ratoon", ETCD]
    groups = {name: [rate("writes", load, store) for store in stores] for load, name in loads.items()}
    collecting = ("ratoon, collecting", "ratoon")
    garbage = [
        [name, *(rate("garbage", load, store) for store in collecting)]
        for load, name in loads_of("garbage", "ratoon").items()
    ]
    return {
        "writes_plot": plot("writes", "Operations per second on a million keys of 1 KiB", stores, groups),
        "writes": loads_table("writes"),
        "own_disk": str(own_disk),
        "other_disk": str(other_disk),
        "small": loads_table("small"),
        "garbage": table(["Load", "Collecting, per s", "Not collecting, per s"], garbage),
    }


def slow_quorum() -> dict[str, str]:
    rows = []
    for mbit, values, _, store, *figures in RESULTS["slow_quorum"][1:]:
        if figures[0].startswith("FAILED"):
            rows.append([mbit, values, store, "", "", figures[0].removeprefix("FAILED: ")])
        else:
            goodput, _, other_put, normal_after, _ = figures
            rows.append([mbit, values, store, goodput, other_put, normal_after])
    return {"slow_quorum": table(["Mbit/s", "Values", "Store", "Goodput", "Slowest other put", "Normal after"], rows)}


def sites(verdicts: Verdicts) -> dict[str, str]:
    rows = {name: (single(link), single(disk)) for name, link, disk, *hub in RESULTS["sites"][1:] if hub}
    (own_link, own_disk), (other_link, other_disk) = rows["ratoon, 2 mirrors, 5s"], rows["NATS, 2 mirrors"]
    verdicts.less_is_better("an idle site's traffic, MB a day", own_link, "NATS", other_link)
    verdicts.less_is_better("an idle site's disk writes, MB a day", own_disk, "NATS", other_disk)
    columns = ["Site, and its heartbeat", "Link, MB a day", "Disk, MB a day"]
    return {"sites": table(columns, ([name, *figures] for name, figures in rows.items()))}


def files(verdicts: Verdicts) -> dict[str, str]:
    s3 = {name: (parse_spread(own), parse_spread(other)) for name, own, other, _ in RESULTS["s3"]["rows"]}
    for name in "PUT, 1 KiB", "GET, 1 KiB", "PUT, 10 MiB", "GET, 10 MiB":
        verdicts.more_is_better(f"S3 {name}, per s", s3[name][0], "MinIO", s3[name][1])

    deltas = {change: (single(own), single(other)) for change, _, own, other, *_ in RESULTS["deltas"][1:]}
    own, other = deltas["SQLite, 1 % scattered"]
    verdicts.less_is_better("the library, a changed SQLite file, MB", own, "rsync", other)
    return {
        "s3": table(["Objects per second", "ratoon", "MinIO"], ([name, *rates] for name, rates in s3.items())),
        "deltas": table(
            ["Change", "ratoon-snapshot, MB", "rsync, MB"],
            ([change.replace(" %", "%"), *sizes] for change, sizes in deltas.items()),
        ),
    }


def clones() -> dict[str, str]:
    rows = [
        [f"{row['what']}: {row['of']}", Spread(**row["microseconds"])]
        for row in RESULTS["clones"]["rows"]
        if not row["of"].endswith(("unwritten", "depth 2"))
    ]
    return {"clones": table(["Operation", "Microseconds"], rows)}


def main() -> None:
    setup = RESULTS["setup"]
    peers = ", ".join(f"{name} {version}" for name, version in setup["peers"].items())
    verdicts = Verdicts()
    parts = setup | {"peers": peers, "date": RESULTS["date"]}
    parts |= joins(verdicts) | bad_links(verdicts) | writes(verdicts) | sites(verdicts) | files(verdicts)
    parts |= slow_quorum() | clones() | {"verdicts": verdicts.table()}
    (DOCS / "benchmarks.md").write_text(Template((HERE / "template.md").read_text()).substitute(parts))


if __name__ == "__main__":
    main()
