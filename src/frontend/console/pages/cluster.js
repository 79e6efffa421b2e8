// The cluster as a picture, and its recent events. Under `ratoon dev`, it also has buttons for faults.

import { dev, getEvents } from "../api.js";
import { badge, detail, dotted, empty, failureNote, h, heading, note, prose, section, table } from "../dom.js";
import { faultControls } from "../faults.js";
import * as format from "../format.js";
import { clusterPicture, linksOf } from "../picture.js";

const EVENTS_SHOWN = 30;
// The status waits for nodes that are down, and so do the events. The picture must not wait twice.
const EVENTS_POLL_MS = 2000;
const NOTICE_TONES = { condition_began: "notice", condition_ended: "ok", transfer_began: "notice", elected: "notice" };

let recent = { events: null, failure: null, askedMs: 0, isAsking: false };

export async function clusterPage({ status, failure, refresh }) {
    // The buttons must stay when no node responds, because only they can bring one back.
    const devNodes = await dev()?.nodes().catch(() => null);
    if (!status && !devNodes) throw failure;
    pollEvents();
    return [
        heading("Cluster", "Nodes, the links between them, and snapshots in flight."),
        h("div.columns", { "data-key": "now" },
            status ? h("figure.card", clusterPicture(status, devNodes), legend(status)) : failureNote(failure),
            devNodes ? faultControls(devNodes, refresh) : linkTable(status)),
        devNodes && status?.nodes.length > 1 && section("Links", linkTable(status)),
        section("Recent events", eventTable()),
    ];
}

function legend({ transfers }) {
    const running = transfers.filter((transfer) => transfer.finished_unix_ms === 0);
    const progress = ({ receiver, done_bytes, total_bytes, bytes_per_second, stall_reason }) => h("p", dotted([
        `${format.node(receiver)} has ${format.percent(done_bytes / Math.max(total_bytes, 1))} of ${format.size(total_bytes)}`,
        stall_reason ? "stalled" : format.rate(bytes_per_second),
    ]));
    return h("div.detail",
        running.map(progress),
        h("p", "Lines are links: thick with traffic, dashed with packet loss, crossed when down. Arrows carry a snapshot."));
}

/** It has in words what the picture shows. The worst links come first. */
function linkTable(status) {
    const links = linksOf(status).sort((one, other) => other.isDown - one.isDown || other.loss - one.loss);
    if (links.length === 0) return empty("There is only one node, and so no link.");
    const measured = (cell) => (link) => (link.isDown ? format.UNKNOWN : cell(link));
    return h("div.links", table("Links", links, [
        ["Link", ({ ends, isDown }) => [h("b", ends.map(format.node).join(" – ")), isDown && [" ", badge("critical", "down")]]],
        ["Traffic", measured((link) => format.rate(link.bytesPerSecond)), "number"],
        ["Loss", measured((link) => format.percent(link.loss)), "number"],
        ["Round trip", measured((link) => format.duration(link.roundTripMs)), "number"],
    ]));
}

async function pollEvents() {
    if (recent.isAsking || Date.now() < recent.askedMs + EVENTS_POLL_MS) return;
    Object.assign(recent, { isAsking: true, askedMs: Date.now() });
    try {
        Object.assign(recent, { events: await getEvents(), failure: null });
    } catch (failure) {
        recent.failure = failure;
    }
    recent.isAsking = false;
}

function eventBadge({ kind, severity }) {
    if (severity === "notice") return badge(NOTICE_TONES[kind] ?? "unknown", format.words(kind));
    // The colour alone must not carry the severity.
    return badge(severity, `${severity}: ${format.words(kind)}`);
}

function eventTable() {
    const { events, failure } = recent;
    if (!events) return failure ? failureNote(failure) : empty("Loading…");
    return [
        failure && note("warning", "This may be out of date", failure.message),
        table("Recent events", events.slice(-EVENTS_SHOWN).reverse(), [
            ["Time", (event) => format.time(event.unix_ms)],
            ["Event", eventBadge],
            ["What", (event) => prose(event.message), "text"],
        ]),
        events.length > EVENTS_SHOWN && detail(prose("`ratoon status --events` also shows older ones.")),
    ];
}
