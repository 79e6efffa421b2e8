// One collection with its records, tags, locks, commit history and changes, and one record with
// its history. Keys, values and content types are hostile input. They are only shown as text, whatever
// their type claims.

import { Failure, call, collectionName, collectionPath, evenIfStale, fromBase64, get, getContent } from "../api.js";
import {
    address, badge, collectionLink, detail, dotted, empty, facts, failureNote, h, heading, link, note, section,
    staleNote, table,
} from "../dom.js";
import * as format from "../format.js";
import { summaryOf } from "./collections.js";

const PAGE_RECORDS = 50;
const PAGE_VERSIONS = 20;
// The API has no limit for a page of a diff, and a browser draws many rows slowly. So `skip` selects a part of a page.
const PAGE_DIFFERENCES = 200;
const STAT_ROWS = 10;
// With fewer directories than this, the summary goes one level deeper, as `ratoon diff --stat` does.
const STAT_DIRECTORIES_MIN = 4;
const STAT_DEPTH_MAX = 8;
// Each has up to 10,000 differences.
const STAT_PAGES_MAX = 10;
const PATCH_LINES_MAX = 2000;
const PREVIEW_LENGTH_MAX = 120;
const TYPE_LENGTH_MAX = 40;
const TEXT_BYTES_MAX = 64 << 10;
const BINARY_BYTES_MAX = 4 << 10;
const FILE_TYPE = "application/vnd.ratoon.file";

const TABS = new Map([
    ["records", { title: "Records", render: recordsTab }],
    ["tags", { title: "Tags", render: tagsTab }],
    ["locks", { title: "Locks", render: locksTab }],
    ["log", { title: "Log", render: logTab }],
    ["diff", { title: "Diff against the source", render: diffTab }],
]);

export async function collectionPage({ parameters }) {
    const { name = "" } = parameters;
    const tab = TABS.has(parameters.tab) ? parameters.tab : "records";
    const [described, content] = await Promise.all([
        // The records need no leader, so they are shown even if this fails. The tab reports a failure of both.
        call("Collections/DescribeCollection", { collection: collectionName(name) })
            .then(({ collection }) => summaryOf(collection), () => null),
        orFailure(TABS.get(tab).render({ ...parameters, name })),
    ]);
    const offered = [...TABS].filter(([id]) => id !== "diff" || described?.source || tab === "diff");
    return [
        heading(name, described && description(described)),
        h("nav.tabs", { "aria-label": "Views of the collection" }, offered.map(([id, { title }]) => {
            const href = address("collection", { name, tab: id });
            return h("a", { id: `tab-${id}`, href, "aria-current": id === tab && "page" }, title);
        })),
        content,
    ];
}

export async function recordPage({ parameters }) {
    const { name = "", at } = parameters;
    const key = decodeKey(parameters.key ?? "");
    const head = heading(h("span.data", keyText(key)), ["A record of ", collectionLink(name), at && `, at ${at}`]);
    if ([".", ".."].includes(format.utf8(key))) {
        const text = "It removes `.` and `..` from every URL. Use `ratoon get` and `ratoon log`.";
        return [head, note("notice", "A browser cannot request this key", text)];
    }
    const path = `${collectionPath(name)}/${encodeKey(key)}`;
    const [value, history] = await Promise.all([valueCard(path, at), historyTable(path, parameters)].map(orFailure));
    return [head, section("Value", value), section("History", history)];
}

function description({ records, history_ms, created_unix_ms, source }) {
    return dotted([
        records !== null && format.count(records, "record"),
        history_ms > 0 && `history kept for ${format.duration(history_ms)}`,
        `created ${format.time(created_unix_ms)}`,
        source && ["clone of ", collectionLink(source)],
    ]);
}

/** One part of a page can fail while the others are shown. */
async function orFailure(content) {
    try {
        return await content;
    } catch (failure) {
        if (!(failure instanceof Failure)) throw failure;
        return failureNote(failure);
    }
}

async function recordsTab({ name, prefix, at, cursor }) {
    const query = { prefix, at, cursor, limit: PAGE_RECORDS };
    const page = await evenIfStale((stale) => get(`records/${collectionPath(name)}`, { ...query, stale }));
    const label = "Key prefix";
    const input = h("input", { id: "prefix", type: "search", value: prefix, placeholder: label, "aria-label": label });
    const search = (event) => {
        event.preventDefault();
        location.hash = address("collection", { name, at, prefix: input.value });
    };
    let none = prefix ? "No key begins with this prefix." : "The collection has no records.";
    if (cursor) none = "There are no more records.";
    if (page.cursor) none = "This page has no records, but the next one may.";
    return [
        staleNote(page),
        h("form.controls", { onsubmit: search }, input, h("button", { id: "search" }, "Search"),
            at && badge("notice", `at ${at}`),
            pager("collection", { name, prefix, at }, { isFirst: !cursor, next: nextPage(page) })),
        page.records.length === 0 ? empty(none) : table("Records", page.records, [
            ["Key", (record) => keyLink(bytesOf(record.key, record.key_base64), { name, at }), "text"],
            ["Value", (record) => preview(routeContent(record)), "text"],
            ["Type", (record) => format.shortened(record.content_type, TYPE_LENGTH_MAX)],
            ["Version", (record) => [record.version, expiry(record)], "number"],
        ]),
    ];
}

async function tagsTab({ name }) {
    const { tags } = await call("Collections/ListTags", { collection: collectionName(name) });
    if (tags.length === 0) return empty("This collection has no tags. `ratoon tag create` names a revision.");
    return table("Tags", tags, [
        ["Tag", (tag) => link("collection", { name, at: tag.name }, tag.name)],
        ["Log index", ({ index }) => index, "number"],
        ["Time", ({ unix_ms }) => format.time(unix_ms), "number"],
        ["Client", ({ client }) => client],
        ["Expires", ({ expires_unix_ms: ms }) => (ms ? format.time(ms) : "never"), "number"],
    ]);
}

async function locksTab({ name, cursor }) {
    const page = await get(`locks/${collectionPath(name)}`, { cursor });
    if (page.locks.length === 0 && !cursor) return empty("No lock of this collection is held.");
    const lockName = ({ key, key_base64 }) => (key === "" ? h("i", "all, at the former source")
        : h("span.data", format.shortened(format.visible(key ?? key_base64), PREVIEW_LENGTH_MAX)));
    return [
        h("div.controls", pager("collection", { name, tab: "locks" }, { isFirst: !cursor, next: nextPage(page) })),
        table("Locks", page.locks, [
            ["Lock", lockName, "text"],
            ["Client", ({ client }) => client],
            ["Fencing token", ({ fence }) => fence || "revoked", "number"],
            ["Holder", ({ holder }) => holder],
            ["Acquired", ({ acquired_unix_ms }) => format.time(acquired_unix_ms), "number"],
            ["Free unless renewed", ({ expires_unix_ms }) => format.time(expires_unix_ms), "number"],
        ]),
    ];
}

async function logTab({ name, before }) {
    const page = await call("Changes/Log", { scope: collectionPath(name), before });
    if (page.entries.length === 0) return empty("No tags, merges or imports yet. Single writes are not in the log.");
    const what = ({ kind, tag, from, from_index, changed }) => (kind === "tag" ? ["tag ", h("span.data", tag)] : [
        `${kind}: ${format.count(changed, "record")}`,
        from && detail(`from ${from}@${from_index}`),
    ]);
    const undo = ({ undo_index, undo_unix_ms }) => undo_index && [
        link("collection", { name, at: undo_index }, `@${undo_index}`), detail(`until ${format.time(undo_unix_ms)}`),
    ];
    const next = page.next > 0 && { before: page.next };
    return [
        h("div.controls", pager("collection", { name, tab: "log" }, { isFirst: !before, next })),
        table("Log", page.entries, [
            ["Change", (entry) => [what(entry), detail(`@${entry.index}, ${format.time(entry.unix_ms)}`)]],
            ["By", ({ author, client }) => [format.visible(author), detail(`client ${client}`)], "text"],
            ["Message", ({ message }) => format.visible(message), "text"],
            ["Content before", undo],
        ]),
    ];
}

async function diffTab({ name, prefix, cursor, skip }) {
    const request = { to: collectionPath(name), ...boundsOf(prefix) };
    const page = await call("Changes/Diff", { ...request, cursor });
    const stat = !cursor && !skip && await statOf(request, page);
    const start = Number(skip) || 0;
    const end = start + PAGE_DIFFERENCES;
    const next = end < page.differences.length ? { cursor, skip: end } : nextPage(page);
    const differences = page.differences.slice(start, end);
    const change = (difference) =>
        [changeName(difference), difference.conflict && detail(badge("warning", "conflict"))];
    const none = next ? "This page has no changes, but the next one may." : "A merge would change nothing.";
    return [
        h("div.controls",
            h("span.muted", "What ", h("code", `ratoon merge ${name}@${page.to_index}`), ` would change in ${page.from}.`),
            prefix && badge("notice", `below ${prefix}`),
            pager("collection", { name, tab: "diff", prefix }, { isFirst: !cursor && start === 0, next })),
        stat && differences.length > 0 && statTable(name, stat),
        differences.length === 0 ? empty(none) : table("Differences", differences, [
            ["Key", (difference) => [keyLink(difference.key, { name }), patchOf(difference, page)], "text"],
            ["Change", change],
            ["In the source", ({ from }) => (from ? expandable(messageContent(from)) : h("span.muted", "absent")), "text"],
            ["In the clone", ({ to }) => (to ? expandable(messageContent(to)) : h("span.muted", "absent")), "text"],
        ]),
    ];
}

/** The keys that begin with the prefix. UTF-8 has no byte 0xff, so the last byte always has a successor. */
function boundsOf(prefix) {
    if (!prefix) return {};
    const start = bytesOf(prefix);
    return { start: btoa(byteString(start)), end: btoa(byteString(start.with(-1, start.at(-1) + 1))) };
}

/** Counts the differences of the first page and the following ones, by directory. */
async function statOf(request, firstPage) {
    const pages = [firstPage];
    while (pages.at(-1).cursor && pages.length < STAT_PAGES_MAX) {
        pages.push(await call("Changes/Diff", { ...request, cursor: pages.at(-1).cursor, keys_only: true }));
    }
    const differences = pages.flatMap((page) => page.differences).filter((it) => !isFolderMarker(it));
    let groups = new Map();
    for (let depth = 1; depth <= STAT_DEPTH_MAX && groups.size < STAT_DIRECTORIES_MIN; depth++) {
        const directory = new RegExp(`^([^/]*/){0,${depth}}`);
        groups = Map.groupBy(differences, ({ key }) => byteString(key).match(directory)[0]);
    }
    return {
        total: countsOf(differences),
        directories: Array.from(groups, ([path, group]) => ({ path: fromBase64(btoa(path)), ...countsOf(group) })),
        isCut: pages.at(-1).cursor !== "",
    };
}

function countsOf(differences) {
    const counts = { added: 0, changed: 0, deleted: 0, conflicts: differences.filter((it) => it.conflict).length };
    for (const difference of differences) counts[changeName(difference)]++;
    return counts;
}

/** An empty record whose key ends with a slash stands for a directory. To add or delete one does not count. */
function isFolderMarker({ key, from, to, conflict }) {
    if (!byteString(key).endsWith("/") || (from && to) || conflict) return false;
    const { bytes, fileSize } = messageContent(from ?? to);
    return (fileSize ?? bytes.length) === 0;
}

/** The total, and the directories with the most differences. */
function statTable(name, { total, directories, isCut }) {
    const records = ({ added, changed, deleted }) => added + changed + deleted;
    const largest = directories.toSorted((one, other) => records(other) - records(one)).slice(0, STAT_ROWS);
    const directory = (path) => {
        const [prefix, text] = [format.utf8(path), h("span.data", keyText(path))];
        return prefix === null ? text : link("collection", { name, tab: "diff", prefix }, text);
    };
    const title = ({ path, label }) => label ?? (path.length > 0 ? directory(path) : "top");
    const sum = { ...total, label: isCut ? "at least, in all" : "in all" };
    return table("Summary", directories.length > 1 ? [...largest, sum] : [sum], [
        ["Directory", title, "text"],
        ["Added", ({ added }) => added, "number"],
        ["Changed", ({ changed }) => changed, "number"],
        ["Deleted", ({ deleted }) => deleted, "number"],
        ["Conflicts", ({ conflicts }) => conflicts, "number"],
    ]);
}

/** What has changed within a record. It is requested when the user opens it. */
function patchOf({ key, from, to }, page) {
    if (!from || !to) return null;
    const path = `patch/${collectionPath(page.to)}/${encodeKey(key)}`;
    const query = { from: page.from, from_at: page.from_index, at: page.to_index };
    const fill = async ({ target }) => {
        target.ontoggle = null;
        target.append(await orFailure(get(path, query).then(patchText)));
    };
    return h("details.patch", { ontoggle: fill }, h("summary", "Changes"));
}

function patchText({ content, attributes, fields = [], unified = "" }) {
    const pair = (name, from, to) => [from !== null && `-${name}: ${from}`, to !== null && `+${name}: ${to}`];
    const lines = [
        ...attributes.flatMap(({ name, from, to }) => pair(`(${name})`, from, to)),
        ...fields.flatMap(({ path, from, to }) => pair(path, from, to)),
        ...unified.split("\n"),
        content === "binary" && "(binary or large content)",
        content === "json" && fields.length === 0 && "(only the layout of the JSON differs)",
    ].filter(Boolean);
    const element = (line) => h({ "+": "ins", "-": "del" }[line[0]] ?? "span", `${format.visible(line)}\n`);
    return h("div", h("pre", { tabindex: 0 }, lines.slice(0, PATCH_LINES_MAX).map(element)),
        lines.length > PATCH_LINES_MAX && detail("`ratoon diff --patch` shows the rest."));
}

async function valueCard(path, at) {
    let content;
    try {
        content = await evenIfStale((stale) => getContent(`records/${path}`, { at, stale }, TEXT_BYTES_MAX));
    } catch (failure) {
        if (failure.code !== "record_not_found") throw failure;
        return empty("The record does not exist. It may have been deleted, or have expired.");
    }
    return [
        staleNote(content),
        h("div.card",
            facts([["Version", content.version], ["Size", format.size(content.size)], ["Type", content.contentType]]),
            valueText(content.bytes, content.size)),
    ];
}

async function historyTable(path, { name, key, at, cursor }) {
    const page = await get(`log/${path}`, { cursor, limit: PAGE_VERSIONS });
    return [
        h("div.controls", pager("record", { name, key, at }, { isFirst: !cursor, next: nextPage(page) })),
        page.versions.length === 0 ? empty("No versions are kept.") : table("History", page.versions, [
            ["Version", ({ version }) => version, "labelled"],
            ["Time", ({ unix_ms }) => format.time(unix_ms)],
            ["Value", ({ record }) => (record ? [expandable(routeContent(record)), expiry(record)] : h("i", "deleted")), "text"],
        ]),
    ];
}

/**
 * `next` has the parameters that select the next page, if there is one. Cursors only lead forward.
 * They are in the address, so the browser's Back leads to the previous page.
 */
function pager(page, parameters, { isFirst, next }) {
    return h("span.controls.end",
        !isFirst && h("a.button", { href: address(page, parameters) }, "First page"),
        next && h("a.button", { id: "next", href: address(page, { ...parameters, ...next }) }, "Next page"));
}

function nextPage({ cursor }) {
    return cursor && { cursor };
}

function changeName({ from, to }) {
    if (!from) return "added";
    return to ? "changed" : "deleted";
}

function expiry({ expires_unix_ms }) {
    return expires_unix_ms && detail(`expires ${format.time(expires_unix_ms)}`);
}

function bytesOf(text, base64) {
    return text === undefined ? fromBase64(base64) : new TextEncoder().encode(text);
}

/** One character for each byte. */
function byteString(key) {
    return String.fromCharCode.apply(null, key);
}

/** The `bytes` or the `fileSize` of a record from a route. */
function routeContent({ value, value_base64, file_size }) {
    return file_size === undefined ? { bytes: bytesOf(value, value_base64) } : { fileSize: file_size };
}

/** The same of a `Record` from a method. An encoded `File` begins with the tag 8 and its size as a varint, unless that is 0. */
function messageContent({ value, content_type }) {
    if (content_type !== FILE_TYPE) return { bytes: value };
    const digits = value[0] === 8 ? value.subarray(1, value.findIndex((byte, at) => at > 0 && byte < 128) + 1) : [];
    return { fileSize: digits.reduceRight((size, byte) => size * 128 + (byte % 128), 0) };
}

/** Also encodes slashes, so that the browser does not resolve the `..` in a key like `a/../b`. */
function encodeKey(bytes) {
    const escape = (byte) => String.fromCharCode(byte).replace(/[^\w.-]/, `%${format.hex(byte)}`);
    return Array.from(bytes, escape).join("");
}

/** `decodeURIComponent` would refuse bytes that are not UTF-8. */
function decodeKey(encoded) {
    const pieces = encoded.match(/%[0-9a-f]{2}|./gis) ?? [];
    const byteOf = (piece) => (piece.length > 1 ? parseInt(piece.slice(1), 16) : piece.charCodeAt(0));
    return Uint8Array.from(pieces, byteOf);
}

function keyText(bytes) {
    const text = format.utf8(bytes);
    if (text !== null) return format.visible(text);
    const escape = (byte) => (format.isPrintable(byte) ? String.fromCharCode(byte) : `\\x${format.hex(byte)}`);
    return Array.from(bytes, escape).join("");
}

function keyLink(key, parameters) {
    const text = h("span.data", format.shortened(keyText(key), PREVIEW_LENGTH_MAX));
    return [link("record", { ...parameters, key: encodeKey(key) }, text), format.utf8(key) === null && detail("not UTF-8")];
}

function preview({ bytes, fileSize }) {
    if (!bytes) return h("i", `file of ${format.size(fileSize)}`);
    const text = format.utf8(bytes);
    if (text === null) return h("i", `binary, ${format.size(bytes.length)}`);
    if (text === "") return h("i", "empty");
    return h("span.data", format.visible(format.shortened(text, PREVIEW_LENGTH_MAX).replace(/[\n\r\t]+/g, " ")));
}

/** A preview that opens, if it does not show the whole value. */
function expandable(content) {
    const { bytes } = content;
    if (!bytes || format.utf8(bytes)?.length <= PREVIEW_LENGTH_MAX) return preview(content);
    const fill = ({ target }) => {
        target.append(valueText(bytes.subarray(0, TEXT_BYTES_MAX), bytes.length));
        target.ontoggle = null;
    };
    return h("details", { ontoggle: fill }, h("summary", preview(content)));
}

/** `bytes` are the first of a value that has `size` bytes. */
function valueText(bytes, size) {
    if (size === 0) return h("p", h("i", "The value is empty."));
    const text = bytes.includes(0) ? null : format.utf8(bytes, bytes.length < size);
    const shown = text === null ? bytes.subarray(0, BINARY_BYTES_MAX) : bytes;
    const rest = `These are the first ${format.size(shown.length)} of ${format.size(size)}.`;
    return h("div",
        text === null
            ? h("pre.hex", { tabindex: 0 }, format.hexDump(shown))
            : h("pre", { tabindex: 0 }, format.indented(text)),
        shown.length < size && detail(rest));
}
