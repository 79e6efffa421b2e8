// The requests of the last five minutes on each node, and the clients that send the most.

import { chart } from "../chart.js";
import { badge, empty, h, heading, section, table } from "../dom.js";
import * as format from "../format.js";

// A latency of 0 means that no request was timed, so it is a gap.
const milliseconds = (us) => (us > 0 ? us / 1000 : null);

const CHARTS = [
    { title: "Requests per second", unit: format.number, value: (sample) => sample.requests_per_second },
    { title: "Failures per second", unit: format.number, value: (sample) => sample.failures_per_second },
    { title: "Median latency", unit: format.duration, value: (sample) => milliseconds(sample.median_us) },
    { title: "99th percentile of latency", unit: format.duration, value: (sample) => milliseconds(sample.p99_us) },
];

export function requestsPage({ status, statusUnixMs }) {
    const { nodes } = status;
    const draw = ({ title, unit, value }) => {
        const point = (sample) => [(statusUnixMs - sample.age_ms) / 1000, value(sample)];
        // A node without samples keeps its line, so that the others keep their colours.
        const lines = nodes.map((node) => ({ label: format.node(node.id), points: node.requests.map(point) }));
        return h("div.card", chart({ title, unit, lines }));
    };
    const subtitle = "All protocols, over five minutes. A missing record or grant does not count as a failure. " +
        "The latencies omit uploads and other requests that may take long.";
    return [
        heading("Requests", subtitle),
        nodes.some((node) => node.requests.length > 0)
            ? h("div.columns", CHARTS.map(draw))
            : empty("The nodes have no samples yet. They take one every five seconds."),
        section("Busiest clients", clientTable(nodes)),
    ];
}

function clientTable(nodes) {
    const loads = nodes
        .flatMap((node) => node.clients.map((load) => ({ ...load, node: node.id })))
        .sort((one, other) => other.requests_per_second - one.requests_per_second);
    if (loads.length === 0) return empty("No client has sent requests in the last half minute.");
    return table("Busiest clients", loads, [
        ["Client", (load) => h("b", load.client)],
        ["Node", (load) => format.node(load.node)],
        ["Requests per second", (load) => format.number(load.requests_per_second), "number"],
        ["In progress, on average", (load) => format.number(load.in_progress), "number"],
        ["Refused", ({ overloaded }) => (overloaded > 0 ? badge("warning", format.number(overloaded)) : 0), "number"],
    ]);
}
