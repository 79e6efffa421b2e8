// Copies of the data outside of this cluster: mirrors and backups.

import { call, consistency, evenIfStale } from "../api.js";
import { badge, detail, empty, facts, h, heading, prose, section, staleNote, table, toDo } from "../dom.js";
import * as format from "../format.js";

const REPLICATION_TONES = {
    following: "ok",
    copied: "ok",
    degraded: "warning",
    disconnected: "warning",
    failed: "warning",
    diverged: "critical",
};

export async function mirrorsPage({ status }) {
    const mirrors = await evenIfStale((stale) => call("Replications/ListReplications", { consistency: consistency(stale) }));
    const { replications, pushes, remote_mirrors: remoteMirrors } = mirrors;
    return [
        heading("Mirrors", "What this cluster follows, and which clusters follow it, as far as your token may see."),
        staleNote(mirrors),
        section("Mirrors in this cluster", replications.length > 0
            ? replicationTable("Mirrors", replications)
            : empty("This cluster mirrors nothing. `ratoon mirror create` follows another one.")),
        pushes.length > 0 && section("Pushed by this cluster", replicationTable("Pushes", pushes.map(atReceiver))),
        section("Mirrors in other clusters", remoteMirrors.length > 0
            ? remoteMirrorTable(remoteMirrors, status?.conditions ?? [])
            : empty(pushes.length > 0 ? "No other cluster pulls from this one." : "No other cluster mirrors this one.")),
    ];
}

export function backupsPage({ status }) {
    return [
        heading("Backups", "The destinations to which the leader writes backups."),
        status.backups.length > 0
            ? status.backups.map((backup) => backupCard(backup, status.conditions))
            : empty("This cluster has no backups. `ratoon backup schedule` begins them."),
    ];
}

function lag(ms) {
    return ms === null ? "no content yet" : format.duration(ms);
}

/** A push is shown like the replication at its receiver, whose name precedes the scope. */
function atReceiver(push) {
    return { ...push, scope: `${push.remote}:${push.scope}`, remote: "" };
}

function replicationTable(title, replications) {
    const source = (replication) => (replication.remote ? `${replication.remote}:${replication.source}` : replication.source && `pushed ${replication.source}`);
    const state = (replication) => badge(REPLICATION_TONES[replication.state] ?? "notice", format.words(replication.state));
    const received = ({ received }) =>
        received && [format.size(received.wire_bytes), detail(format.count(received.records, "record"))];
    return table(title, replications, [
        ["Scope", (replication) => [h("b", replication.scope), !replication.is_mirror && detail("one copy")]],
        ["Source", source],
        ["State", state],
        ["Lag", (replication) => (replication.is_mirror ? lag(replication.lag_ms) : format.UNKNOWN), "number"],
        ["Content from", (replication) => format.time(replication.source_unix_ms), "number"],
        ["Received", received, "number"],
        ["Notes", linkNotes, "text"],
    ]);
}

function linkNotes({ failure, awaited, fencing, verifying, lost, keep_deleted, without_files, is_mirror, pushed_by }) {
    const notes = [
        failure?.message,
        pushed_by && `pushed by ${pushed_by}`,
        is_mirror && keep_deleted && "keeps deleted records",
        without_files && "leaves files out",
        awaited && `${format.size(awaited.arrived_bytes)} of the next ${format.size(awaited.bytes)} have arrived`,
        fencing && "the source is not fenced yet",
        verifying && "a comparison with the source is running",
        lost && `replaced writes are in ${lost}`,
    ];
    return [notes.filter(Boolean).map((text) => h("p", prose(text))), toDo(failure?.hint)];
}

function remoteMirrorTable(remoteMirrors, conditions) {
    const ago = (ms) => `${format.duration(ms)} ago`;
    const client = (watch) => [h("b", watch.client), watch.lost && detail(badge("warning", "must copy everything again"))];
    // The nodes decide which lag is too much. An access token without the grant `operate` sees no
    // health conditions.
    const isBehind = (watch) => conditions.some((it) => it.code === "mirror_behind" && it.subject === watchName(watch));
    const markedLag = (watch) => [lag(watch.mirror.lag_ms), isBehind(watch) && detail(badge("warning", "behind"))];
    return table("Remote mirrors", remoteMirrors, [
        ["Client", client],
        ["Follows", (watch) => watch.scope],
        ["Lag", markedLag, "number"],
        ["Last progress", (watch) => ago(watch.mirror.progress_age_ms), "number"],
        ["Last report", (watch) => ago(watch.mirror.report_age_ms), "number"],
        ["Watch", watchName, "text"],
    ]);
}

/** The name that health conditions use. */
function watchName({ scope, name }) {
    const [namespace] = scope.split("/");
    return `${namespace}/${name}`;
}

function backupCard({ url, every_ms, keep_ms, rate, verified_unix_ms, warning, progress }, conditions) {
    const { unix_ms, current_unix_ms, proved_unix_ms, written_bytes, failure } = progress ?? {};
    const timeOrNever = (unixMs) => (unixMs ? format.time(unixMs) : "never");
    const problem = warning || failure?.message;
    const advice = failure?.hint || conditions.find((it) => it.subject === url)?.advice;
    let state = unix_ms ? badge("ok", "no problems") : badge("unknown", "no backup yet");
    if (problem) state = badge("warning", "needs attention");
    return h("article.card", { "data-key": url },
        h("div.controls", h("h3.data", url), state),
        problem && h("div.note", { "data-tone": "warning", "data-key": "problem" },
            h("p", prose(problem)),
            toDo(advice)),
        facts([
            ["Has all writes until", format.time(current_unix_ms)],
            ["Newest restore point", format.time(unix_ms)],
            ["Objects last checked", timeOrNever(proved_unix_ms)],
            ["Last read completely", timeOrNever(verified_unix_ms)],
        ]),
        facts([
            ["Schedule", every_ms > 0 ? `every ${format.duration(every_ms)}` : "on request"],
            ["Kept for", format.duration(keep_ms)],
            ["Rate limit", rate > 0 ? format.rate(rate) : "none"],
            ["Written in total", format.size(written_bytes)],
        ]));
}
