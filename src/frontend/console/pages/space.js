// What uses the disk of the node. Measuring is expensive, so this page is not polled.

import { call, consistency, evenIfStale } from "../api.js";
import {
    bar, collectionLink, detail, dotted, empty, filteredTable, h, heading, section, staleNote, swatch, table,
} from "../dom.js";
import * as format from "../format.js";

/** The title, the field and the class of each part of a stacked bar. */
const PARTS = [
    ["Records", "record_bytes", "series-1"],
    ["Files", "file_bytes", "series-2"],
    ["History", "history_bytes", "series-3"],
];

export async function spacePage({ reload }) {
    const usage = await evenIfStale((stale) => call("Collections/MeasureUsage", { consistency: consistency(stale) }));
    const subtitle = "Estimated bytes on one node, after compression and deduplication. " +
        "Quotas count the charged bytes, before both. " +
        `Measured at ${format.clock(Date.now())}.`;
    return [
        heading("Space", subtitle, h("button", { id: "reload", onclick: reload }, "Refresh")),
        staleNote(usage),
        section("Namespaces", namespaceTable(usage.namespaces)),
        usage.node
            ? section(`Disk of ${format.node(usage.node.node)}`, disk(usage))
            : section("Disk of the node", empty("Your token may not read this. It needs the grant `operate`.")),
        section("Collections", collectionTable(usage)),
    ];
}

/** All bars of a table have the same scale. */
function sizeColumns(rows) {
    const largest = Math.max(...rows.map((row) => row.used.own_bytes));
    const total = (row) => [h("b", row.is_estimate && "≈ ", format.size(row.used.own_bytes)), elsewhere(row.used)];
    return [
        ["Total", total, "number"],
        ["Relative size", (row) => bar(PARTS.map(([, field, kind]) => [kind, row.used[field]]), largest), "picture"],
        ...PARTS.map(([title, field, kind]) =>
            [swatch(kind, title), (row) => format.size(row.used[field]), `number part ${kind}`]),
        ["Charged", (row) => format.size(row.used.charged_bytes), "number"],
    ];
}

function elsewhere({ shared_bytes, store_bytes }) {
    return [
        shared_bytes > 0 && detail(`+ ${format.size(shared_bytes)} shared`),
        store_bytes > 0 && detail(`+ ${format.size(store_bytes)} in object stores`),
    ];
}

function namespaceTable(namespaces) {
    if (namespaces.length === 0) return empty("There is no namespace that your token may read.");
    const quota = ({ quota }) => (quota?.bytes_max > 0 ? [
        `${format.size(quota.used_bytes)} of ${format.size(quota.bytes_max)}`,
        quota.pattern ? ` for ${quota.pattern}` : "",
        bar([["neutral", quota.used_bytes]], quota.bytes_max),
    ] : h("span.muted", "none"));
    return table("Namespaces", namespaces, [
        ["Namespace", (row) => h("b", row.namespace)],
        ...sizeColumns(namespaces),
        ["Quota", quota, "number"],
    ]);
}

function collectionTable({ collections, omitted_collections }) {
    if (collections.length === 0) return empty("There is no collection that your token may read.");
    const name = (row) => (row.is_dropped ? [row.collection, detail("dropped")] : collectionLink(row.collection));
    const columns = [
        ["Collection", name],
        ...sizeColumns(collections),
        ["History is kept by", (row) => detail(row.held_by.length > 0 && dotted(row.held_by)), "text"],
    ];
    return [
        filteredTable({
            select: (text) => collections.filter((row) => row.collection?.toLowerCase().includes(text) ?? !text),
            draw: (rows) => table("Collections", rows, columns),
        }),
        omitted_collections > 0 && detail(`${format.number(omitted_collections)} smaller ones are not listed.`),
    ];
}

function disk({ node, namespaces }) {
    const parts = [
        ["Collections", namespaces.reduce((sum, namespace) => sum + namespace.used.own_bytes, 0)],
        ["Raft log", node.log_bytes],
        ["Snapshots", node.snapshot_bytes],
        ["Unused content of files", node.unused_file_bytes],
        ["Cache", node.cache_bytes],
        ["Metadata", node.metadata_bytes],
        ["Reserve", node.reserve_bytes],
        ["Other", node.other_bytes],
    ];
    return h("div.card",
        h("p", "The data directory has ", h("b", format.size(node.total_bytes)),
            ", and may grow by ", h("b", format.size(node.spare_disk_bytes)), "."),
        h("dl.facts.four", parts.map(([label, bytes]) =>
            h("div", h("dt", label), h("dd", format.size(bytes), bar([["neutral", bytes]], node.total_bytes))))));
}
