// The buttons that `ratoon dev` adds to the console. Each sends a step, and shows the command that does the same.

import { dev } from "./api.js";
import { badge, detail, failureNote, h, note, prose } from "./dom.js";

const SLOW_LINK = "--bandwidth 10Mbit --delay 25ms --loss 2%";

/** The command of the last button, and its result, if that has arrived. */
let last = null;

export function faultControls(nodes, refresh) {
    // An element keeps its first handler when the page is updated, so its key must contain all that the handler uses.
    const button = (label, words, name = label) =>
        h("button", { "data-key": words, "aria-label": name, onclick: () => send(words, refresh) }, label);
    const cutOff = nodes.filter((node) => nodes.length > 1 && node.cut_from.length === nodes.length - 1).map(({ id }) => id);
    const row = (node) => {
        const isRunning = node.pid !== null;
        const isCutOff = cutOff.includes(node.id);
        const hasOwnCut = isCutOff || node.cut_from.some((id) => !cutOff.includes(id));
        const isHurt = !isRunning || node.is_paused || hasOwnCut || node.link;
        const action = (label, words) => button(label, words, `${label} node ${node.id}`);
        return h("li", { "data-key": node.id },
            h("div.controls",
                h("b", `node ${node.id}`),
                !isRunning && badge("critical", "killed"),
                node.is_paused && badge("warning", "paused"),
                isCutOff && badge("warning", "cut off"),
                node.link && badge("notice", "slow"),
                h("div.controls.end", { "data-key": "buttons" },
                    isRunning && action("Kill", `kill ${node.id}`),
                    isRunning && !node.is_paused && action("Pause", `pause ${node.id}`),
                    nodes.length > 1 && !isCutOff && action("Cut", `cut ${node.id}`),
                    nodes.length > 1 && !node.link && action("Slow", `link ${node.id} ${SLOW_LINK}`),
                    isHurt && action("Heal", `heal ${node.id}`))));
    };
    return h("div.card.faults", { role: "group", "aria-label": "Faults" },
        h("div.controls",
            button("Add a node", "add"),
            button("Add a far node", `add ${SLOW_LINK}`),
            button("Heal all", "heal"),
            button("Check", "check")),
        h("div", { role: "status", "data-key": "result" }, result()),
        h("ul", nodes.map(row)));
}

async function send(words, refresh) {
    const own = { command: `ratoon dev ${words}` };
    last = own;
    refresh();
    try {
        if (words === "check") own.report = await dev().check();
        else own.message = (await dev().step(words)).message;
    } catch (failure) {
        own.failure = failure;
    }
    refresh();
}

function result() {
    if (!last) return detail(prose("Test clients work from the first step until the check. `ratoon dev --help` has more faults."));
    const { command, message, report, failure } = last;
    if (failure) return failure.status === 409 ? note("warning", "Nothing was done", failure.message) : failureNote(failure);
    if (report) return verdict(report);
    return detail([h("code", command), ` ${message ?? "…"}`]);
}

function verdict({ verdict, checks, unchecked, faults, totals }) {
    const failed = checks.filter((check) => !check.ok);
    const summary = `${checks.length - failed.length} of ${checks.length} checks passed. ` +
        `Faults: ${faults.length}. Acknowledged writes: ${totals.acknowledged}.`;
    return [
        note(verdict === "passed" ? "ok" : "critical", `The check has ${verdict === "passed" ? "passed" : "failed"}`, summary),
        failed.map((check) => detail([h("b", check.name), h("pre", check.detail)])),
        unchecked.map(({ what, why }) => detail(`Not checked: ${what} (${why}).`)),
    ];
}
