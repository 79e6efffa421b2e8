// All collections, as trees in which each clone is below its source.

import { call } from "../api.js";
import { collectionLink, empty, failureNote, filteredTable, h, heading, link, table } from "../dom.js";
import * as format from "../format.js";

// Deeper clones are not indented further. The column "Clone of" still names their source.
const INDENT_LEVELS_MAX = 16;

export async function collectionsPage({ reload }) {
    const head = heading("Collections", "Each clone is below its source.",
        h("button", { id: "reload", onclick: reload }, "Refresh"));
    let collections;
    try {
        collections = await listAll();
    } catch (failure) {
        if (!failure.needsLeader) throw failure;
        const advice = h("p", link("space", {}, "Space"), " lists the collections even without a leader.");
        return [head, failureNote(failure), advice];
    }
    if (collections.length === 0) {
        return [head, empty("There is no collection that your token may read. It needs a grant like `prod=read`.")];
    }
    const select = (text) => treeRows(withSources(collections, text));
    return [head, filteredTable({ select, draw: treeTable })];
}

/** What the pages show of a `Collection`. The number of records is null if only a scan can tell it. */
export function summaryOf({ name, records, inexact, settings, origin, created_unix_ms }) {
    return { name, records: inexact ? null : records, history_ms: settings.history_ms, source: origin?.name, created_unix_ms };
}

async function listAll() {
    const collections = [];
    let cursor = "";
    do {
        const page = await call("Collections/ListCollections", { cursor });
        collections.push(...page.collections.map(summaryOf));
        cursor = page.cursor;
    } while (cursor);
    return collections;
}

/** The collections whose names contain the text, and their sources, so that a match keeps its place in its tree. */
function withSources(collections, text) {
    const byName = new Map(collections.map((it) => [it.name, it]));
    const selected = new Set();
    for (const match of collections.filter((it) => it.name.toLowerCase().includes(text))) {
        let ancestor = match;
        while (ancestor && !selected.has(ancestor)) {
            selected.add(ancestor);
            ancestor = byName.get(ancestor.source);
        }
    }
    return collections.filter((it) => selected.has(it));
}

/**
 * In depth-first order. `guides` has the class of each piece of line to the left of a name:
 * `branch` is ├, `last` is └, `line` is │, and `blank` only indents.
 */
function treeRows(collections) {
    const clones = new Map(collections.map((it) => [it.name, []]));
    const roots = [];
    for (const it of collections) (clones.get(it.source) ?? roots).push(it);
    // Trees come first, because they would be hard to find among many single collections.
    const hasClones = (it) => clones.get(it.name).length > 0;
    roots.sort((one, other) => hasClones(other) - hasClones(one));

    const rows = [];
    // A stack instead of recursion, because a chain of clones can be of any length.
    const stack = roots.reverse().map((it) => ({ ...it, guides: [] }));
    while (stack.length > 0) {
        const row = stack.pop();
        rows.push(row);
        const inherited = row.guides.slice(0, INDENT_LEVELS_MAX - 1)
            .map((guide) => (guide === "branch" || guide === "line" ? "line" : "blank"));
        for (const [fromEnd, clone] of clones.get(row.name).reverse().entries()) {
            stack.push({ ...clone, guides: [...inherited, fromEnd === 0 ? "last" : "branch"] });
        }
    }
    return rows;
}

function treeTable(rows) {
    const name = (row) => h("div", row.guides.map((guide) => h(`span.guide.${guide}`)), collectionLink(row.name));
    const history = (row) => (row.history_ms === 0 ? "not kept" : format.duration(row.history_ms));
    return table("Collections", rows, [
        ["Collection", name, "tree"],
        ["Records", (row) => format.number(row.records), "number"],
        ["Clone of", (row) => row.source, "wide-only"],
        ["History kept for", history, "number wide-only"],
        ["Created", (row) => format.time(row.created_unix_ms), "number wide-only"],
    ]);
}
