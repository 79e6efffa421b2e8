// What is wrong, and the nodes with their channels. The nodes judge the health; this page knows no
// health condition by name.

import { badge, bar, detail, dotted, empty, facts, h, heading, prose, section, table, toDo } from "../dom.js";
import * as format from "../format.js";
import { transferSummaries } from "./transfers.js";

const VERDICTS = {
    ok: "The cluster is healthy",
    warning: "The cluster needs attention",
    critical: "The cluster is in a critical state",
    unknown: "The health of the cluster is unknown",
};
const JOB_TONES = { working: "notice", failing: "warning" };

export function healthPage({ status, isOutdated }) {
    const transfers = transferSummaries();
    return [
        heading("Health", ["Cluster ", h("code", status.cluster_id)]),
        verdict(status, isOutdated ? "unknown" : status.health),
        h("ul.conditions", { "aria-label": "Conditions" }, status.conditions.map(condition)),
        transfers.length > 0 && section("Nodes that are joining or catching up", transfers),
        section("Nodes", nodeTable(status)),
        section("Channels: round trip and packet loss", channelTable(status.nodes)),
        section("Background work", maintenance(status), jobTable(status.nodes)),
    ];
}

function verdict({ nodes, leader, conditions }, health) {
    const answering = nodes.filter((node) => node.reachable).length;
    const summary = [
        `${answering} of ${format.count(nodes.length, "node")} ${answering === 1 ? "answers" : "answer"}`,
        leader === 0 ? "no leader is known" : `${format.node(leader)} leads`,
        conditions.length === 0 ? "no conditions" : format.count(conditions.length, "condition"),
    ];
    return h("div.note.verdict", { "data-tone": health, "data-key": "verdict" },
        h("strong", VERDICTS[health] ?? health),
        h("p", health === "unknown" && "Last known: ", dotted(summary)));
}

function condition({ code, severity, subject, message, advice, age_ms }) {
    return h("li", { "data-code": code, "data-tone": severity, "data-key": `${code} ${subject}` },
        h("div.controls",
            badge(severity, severity),
            h("code", code),
            h("div.about.muted",
                h("span", subject),
                h("span.end", age_ms >= 1000 && `for ${format.duration(age_ms)}`))),
        h("p", prose(message)),
        toDo(advice));
}

function nodeTable({ nodes, leader }) {
    const leading = nodes.find((node) => node.id === leader && node.reachable);
    // The other fields of an unreachable node are zero, which would look like a measurement.
    const measured = (cell) => (node) => (node.reachable ? cell(node) : format.UNKNOWN);
    const behind = (node) => {
        const index = node.reachable ? node.applied_index : node.matched_index;
        const isKnown = leading && (node.reachable || index > 0);
        // The nodes respond at slightly different times, so a follower can seem to be ahead.
        return format.number(isKnown ? Math.max(leading.commit_index - index, 0) : null);
    };
    const role = (node) => {
        if (!node.reachable) return badge("warning", "no answer");
        if (node.integrity?.quarantined) return badge("critical", `${node.role}, quarantined`);
        return node.role === "leader" ? h("b", node.role) : node.role;
    };
    const memory = (node) => [
        `${format.size(node.resident_bytes)} of ${format.size(node.memory_bytes_max)}`,
        bar([["series-1", node.resident_bytes]], node.memory_bytes_max),
    ];
    return table("Nodes", nodes, [
        ["Node", (node) => [h("b", `node ${node.id}`), detail(node.addresses?.name), detail(node.addresses?.api)]],
        ["Role", role],
        ["Entries behind", behind, "number"],
        ["Data age", measured((node) => format.duration(node.data_age_ms)), "number"],
        ["Disk sync", measured((node) => format.duration(node.sync_ms)), "number"],
        ["Disk free", measured((node) => format.size(node.free_bytes || null)), "number"],
        ["Memory", measured(memory), "number"],
        ["Uptime", measured((node) => [format.duration(node.uptime_ms), detail(`v${node.version}`)]), "number"],
    ]);
}

/** A row for each node and a column for each peer. In a list, the two directions would be hard to compare. */
function channelTable(nodes) {
    const reporting = nodes.filter((node) => node.channels.length > 0);
    if (reporting.length === 0) return empty("There are no channels to other nodes.");
    const cell = (peer) => (node) => node.channels.filter((it) => it.peer === peer.id).map(channel);
    return table("Channels", reporting, [
        ["Channel", (node) => h("b", `from ${format.node(node.id)}`)],
        ...nodes.map((peer) => [`to ${format.node(peer.id)}`, cell(peer)]),
    ]);
}

function channel({ kind, state, round_trip_us, loss, problem }) {
    const figures = `${format.duration(round_trip_us / 1000)} · ${format.percent(loss)}`;
    return h("div.channel",
        h("span.muted", kind),
        state === "up" ? h("span", figures) : badge(state === "connecting" ? "unknown" : "warning", state),
        detail(problem));
}

function maintenance({ scrub, files }) {
    const cycle = scrub?.last_cycle;
    return h("div.card", facts([
        scrub && ["Last full scrub", cycle ? format.time(cycle.finished_unix_ms) : "none yet"],
        scrub && ["Running scrubs", format.number(scrub.running.length)],
        scrub && ["Completed repairs", format.number(scrub.completed_repairs)],
        files && ["Files on the nodes", format.size(files.bytes)],
        files && ["Files in object stores", format.size(files.store_bytes)],
    ]));
}

function jobTable(nodes) {
    const jobs = nodes.flatMap((node) => node.jobs.map((job) => ({ ...job, node: node.id })));
    const failing = jobs.filter((job) => job.state === "failing");
    const others = jobs.filter((job) => job.state !== "failing");
    const failures = failing.length === 0 ? "none failing" : badge("warning", `${failing.length} failing`);
    return h("details",
        h("summary", `${format.count(jobs.length, "job")}, `, failures),
        table("Jobs", [...failing, ...others], [
            ["Job", (job) => [h("b", job.name), ` on ${format.node(job.node)}`, detail(job.subject)]],
            ["State", (job) => (job.state in JOB_TONES ? badge(JOB_TONES[job.state], job.state) : job.state)],
            ["For", (job) => format.duration(job.state_ms), "number"],
            ["Last failure", (job) => prose(job.failure?.message ?? ""), "text"],
        ]));
}
