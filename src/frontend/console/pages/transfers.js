// Snapshot transfers to new or lagging nodes.

import { chart } from "../chart.js";
import { badge, detail, empty, facts, h, heading, note, prose, section, table } from "../dom.js";
import * as format from "../format.js";

const SAMPLES_MAX = 600;
const END_TONES = { Installed: "ok", Failed: "critical" };

/**
 * By receiver: `{ transfer, isReported, rates }` of its unfinished transfer. Only the receiver reports a transfer,
 * so without this memory it would vanish while that node is down. The nodes keep no earlier rates either.
 */
const running = new Map();

/** Called with every status, also while another page is open. */
export function observeTransfers(status) {
    const unfinished = status.transfers.filter((transfer) => transfer.finished_unix_ms === 0);
    for (const [receiver, entry] of running) {
        entry.isReported = unfinished.some((transfer) => transfer.receiver === receiver);
        if (!entry.isReported && !isSilent(status, receiver)) running.delete(receiver);
    }
    for (const transfer of unfinished) {
        const rates = running.get(transfer.receiver)?.rates ?? [];
        running.set(transfer.receiver, { transfer, isReported: true, rates });
    }
    for (const { transfer, isReported, rates } of running.values()) {
        rates.push([Date.now() / 1000, isReported ? transfer.bytes_per_second : null]);
        if (rates.length > SAMPLES_MAX) rates.shift();
    }
}

export function transfersPage({ status }) {
    const finished = status.transfers
        .filter((transfer) => transfer.finished_unix_ms > 0)
        .sort((one, other) => other.finished_unix_ms - one.finished_unix_ms);
    const unreported = status.pins.filter((pin) => !running.has(pin.receiver) && isSilent(status, pin.receiver));
    return [
        heading("Transfers", "Snapshots that new or lagging nodes pull from the others."),
        section("In progress",
            [...running.values()].map(runningTransfer),
            unreported.map(({ receiver }) =>
                note("warning", `No answer from ${format.node(receiver)}`, "The others keep a snapshot or the log for it.")),
            running.size + unreported.length === 0 &&
                empty("No transfer is in progress. `ratoon node add` lets a new node join.")),
        section("Finished", finishedTable(finished)),
    ];
}

function isSilent({ nodes }, id) {
    return nodes.some((node) => node.id === id && !node.reachable);
}

function route({ method, source, sources, receiver }) {
    const senders = (sources.length > 0 ? sources : [source]).map(format.node).join(", ");
    return `${method === "backup" ? "backup" : senders} → ${format.node(receiver)}`;
}

/** The running transfers without their details, for the first page. */
export function transferSummaries() {
    return [...running.values()].map((entry) => transferCard(entry));
}

function transferCard({ transfer, isReported }, ...more) {
    const { receiver, done_bytes, total_bytes } = transfer;
    const share = total_bytes > 0 ? done_bytes / total_bytes : 0;
    const amount = `${format.size(done_bytes)} of ${format.size(total_bytes)}`;
    const stall = isReported ? transfer.stall_reason : `${format.node(receiver)} does not answer; this is its last report`;
    return h("article.card.transfer", { "data-key": receiver },
        h("div.controls",
            h("h3", route(transfer)),
            stall ? badge("warning", "stalled") : badge("notice", format.words(transfer.state)),
            h("span.end", h("b", format.percent(share)), ` · ${amount}`)),
        h("progress", { value: share, "aria-label": `Progress of ${format.node(receiver)}` }),
        stall && note("warning", "No progress", stall),
        facts([
            ["Rate", format.rate(isReported ? transfer.bytes_per_second : null)],
            ["Time left", format.duration(stall || transfer.eta_ms === 0 ? null : transfer.eta_ms)],
        ]),
        more);
}

function runningTransfer(entry) {
    const { transfer, rates } = entry;
    return transferCard(entry,
        h("details",
            h("summary", "Details"),
            facts([
                ["Resumes", format.number(transfer.resumes)],
                ["Kept at the last resume", format.size(transfer.resumed_from_bytes)],
                ["Received twice", format.size(transfer.resent_bytes)],
                ["Discarded", format.size(transfer.discarded_bytes)],
                ["Reused locally", format.size(transfer.reused_bytes)],
                ["Started", format.clock(transfer.started_unix_ms)],
            ])),
        chart({
            title: "Rate, since this tab has seen the transfer",
            lines: [{ label: "progress", points: rates }],
            unit: format.rate,
            isBytes: true,
        }));
}

function finishedTable(transfers) {
    if (transfers.length === 0) return empty("No node reports a finished transfer.");
    const result = ({ state, failure }) =>
        [badge(END_TONES[state] ?? "unknown", format.words(state)), failure && detail(prose(failure))];
    return table("Finished transfers", transfers, [
        ["Transfer", (transfer) => h("b", route(transfer))],
        ["Result", result],
        ["Size", (transfer) => format.size(transfer.total_bytes), "number"],
        ["Took", (transfer) => format.duration(transfer.finished_unix_ms - transfer.started_unix_ms), "number"],
        ["Resumes", (transfer) => format.number(transfer.resumes), "number"],
        ["Received twice", (transfer) => format.size(transfer.resent_bytes), "number"],
        ["Ended", (transfer) => format.time(transfer.finished_unix_ms), "number"],
    ]);
}
