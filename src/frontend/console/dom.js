// Creates and updates elements, and has the parts that several pages use. A string always becomes text, never markup.

import { queryString } from "./api.js";
import * as format from "./format.js";

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "rect", "g", "circle", "path", "text"]);
const ROWS_AT_FIRST = 100;

/**
 * An element like `h("p.muted", { title }, "text", [more])`. The attributes are optional; a function among them
 * is an event handler. Attributes and children that are null, undefined, false or "" are omitted.
 */
export function h(selector, ...children) {
    const [tag, ...classes] = selector.split(".");
    const element = SVG_TAGS.has(tag) ? document.createElementNS(SVG_NAMESPACE, tag) : document.createElement(tag);
    if (classes.length > 0) element.classList.add(...classes);
    const attributes = children[0]?.constructor === Object ? children.shift() : {};
    for (const [name, value] of Object.entries(attributes)) {
        if (typeof value === "function") element[name] = value;
        else if (isPresent(value)) element.setAttribute(name, value);
    }
    element.append(...children.flat(Infinity).filter(isPresent));
    return element;
}

/**
 * Gives `parent` this content, but keeps the nodes that it has already, and with them focus, selection and scroll
 * positions. Elements that can appear or vanish between their siblings need a `data-key`.
 */
export function patch(parent, content) {
    patchChildren(parent, h("div", content));
}

function patchChildren(parent, model) {
    let next = parent.firstChild;
    for (const wanted of [...model.childNodes]) {
        let match = next;
        while (match && !isSameThing(match, wanted)) match = match.nextSibling;
        if (!match) {
            parent.insertBefore(wanted, next);
            continue;
        }
        removeRange(next, match);
        patchNode(match, wanted);
        next = match.nextSibling;
    }
    removeRange(next, null);
}

function patchNode(node, model) {
    if (node instanceof Text) {
        if (node.data !== model.data) node.data = model.data;
        return;
    }
    for (const name of new Set([...node.getAttributeNames(), ...model.getAttributeNames()])) {
        const value = model.getAttribute(name);
        // The user decides whether a <details> is open.
        if (name === "open" || value === node.getAttribute(name)) continue;
        if (value === null) node.removeAttribute(name);
        else node.setAttribute(name, value);
    }
    // A chart draws its own children.
    if (node.updateFrom) node.updateFrom(model);
    else patchChildren(node, model);
}

function isSameThing(node, other) {
    return node.nodeName === other.nodeName && node.dataset?.key === other.dataset?.key;
}

/** Keeps `end`. If that is null, it removes all siblings from `first` on. */
function removeRange(first, end) {
    let node = first;
    while (node !== end) {
        const removed = node;
        node = node.nextSibling;
        removed.remove();
    }
}

function isPresent(value) {
    return value != null && value !== false && value !== "";
}

export function address(page, parameters) {
    return `#/${page}${queryString(parameters)}`;
}

export function link(page, parameters, content) {
    return h("a", { href: address(page, parameters) }, content);
}

export function collectionLink(name) {
    return link("collection", { name }, name);
}

export function heading(title, subtitle, ...controls) {
    return h("div.heading", { "data-key": "heading" },
        h("div", h("h1", title), subtitle && h("p.muted", subtitle)),
        controls.length > 0 && h("div.controls", controls));
}

export function section(title, ...content) {
    return h("section", { "data-key": title }, h("h2", title), content);
}

/** Messages of the nodes put commands in backticks. They can begin with a name, so they get no capital letter. */
export function prose(text) {
    return text.split("`").map((part, index) => (index % 2 === 1 ? h("code", part) : part));
}

/** Short phrases with dots between them. A line breaks between two phrases rather than within one. */
export function dotted(phrases) {
    const present = phrases.filter(isPresent);
    return present.map((phrase, index) => [h("span.phrase", phrase, index < present.length - 1 && " ·"), " "]);
}

export function empty(text) {
    return h("p.empty", prose(text));
}

/** `tone` is `ok`, `notice`, `warning`, `critical` or `unknown`. Each has its own symbol as well as its colour. */
export function badge(tone, text) {
    return h("span.badge", { "data-tone": tone }, text);
}

export function note(tone, title, text, advice) {
    return h("div.note", { "data-tone": tone, "data-key": title },
        h("strong", title),
        h("p", prose(text)),
        toDo(advice));
}

export function toDo(advice) {
    return advice && h("p.muted", h("b", "To do: "), prose(advice));
}

export function failureNote({ code, message, hint }) {
    if (code === "permission_denied") return note("notice", "Your token may not read this", message, hint);
    return note("warning", "This could not be loaded", message, hint);
}

export function staleNote({ isStale }) {
    const text = "No leader is available, so this is the state of one node, without a confirmation of the others.";
    return isStale && note("warning", "This may be out of date", text);
}

/** Pairs of a label and a value. */
export function facts(pairs) {
    return h("dl.facts", pairs.filter(Boolean).map(([label, value]) =>
        h("div", { "data-key": label }, h("dt", label), h("dd", value))));
}

/** A second, smaller line in a cell. */
export function detail(content) {
    return content && h("div.detail", content);
}

/** A column is `[title, cell(row), kind]`; the optional kind is a class of console.css, like `number`. */
export function table(label, rows, columns) {
    const head = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
    // On a narrow screen, each row becomes a block, and each cell shows the title of its column.
    const body = rows.map((row) => h("tr", columns.map(([title, cell, kind]) =>
        h("td", { class: kind, "data-title": title.textContent ?? title }, cell(row)))));
    // A keyboard can scroll a wide table only if it can focus it.
    return h("div.table", { role: "group", "aria-label": label, tabindex: 0 },
        h("table", h("thead", h("tr", head)), h("tbody", body)));
}

/** A stacked bar of `[class, amount]`. It only illustrates numbers that the page also has as text. */
export function bar(parts, total) {
    let start = 0;
    return h("svg.bar", { "aria-hidden": "true" }, parts.map(([kind, amount]) => {
        const width = total > 0 ? (100 * amount) / total : 0;
        const part = h("rect", { class: kind, x: `${start}%`, width: `${width}%`, height: "100%" });
        start += width;
        return part;
    }));
}

export function swatch(kind, label) {
    return h("span.legend", h("span", { class: `swatch ${kind}` }), label);
}

/** A search box, and `draw(select(text))` below it. It draws only the first rows until the user asks for all. */
export function filteredTable({ select, draw }) {
    const label = "Filter by name";
    const input = h("input", { type: "search", placeholder: label, "aria-label": label, oninput: () => show(false) });
    const summary = h("span.muted", { role: "status" });
    const more = h("button.more", { onclick: showAll });
    const result = h("div");

    function show(isComplete) {
        const rows = select(input.value.trim().toLowerCase());
        const shown = isComplete ? rows : rows.slice(0, ROWS_AT_FIRST);
        more.hidden = shown.length === rows.length;
        more.textContent = `Show all ${format.count(rows.length, "row")}`;
        summary.textContent = (more.hidden ? "" : `${shown.length} of `) + format.count(rows.length, "row");
        result.replaceChildren(rows.length > 0 ? draw(shown) : empty("No name contains this text."));
    }

    function showAll() {
        show(true);
        // The button had the focus, and is now hidden.
        result.firstChild.focus({ preventScroll: true });
    }

    show(false);
    return [h("div.controls", input, summary), result, more];
}
