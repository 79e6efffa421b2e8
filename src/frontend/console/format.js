// Turns numbers and bytes into text for people. An unknown number, which is null, becomes a dash.

export const UNKNOWN = "–";

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const TIME_UNITS = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000]];
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const THREE_DIGITS = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const HEX_LINE_BYTES = 16;
// Without a limit, deeply nested JSON would grow with the square of its size.
const INDENT_LEVELS_MAX = 20;
// Strings and empty containers are single tokens, so that no line breaks within them.
const JSON_TOKENS = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g;

/** By id. Names are remembered, so that a transfer can still name a node that was removed. */
const nodeNames = new Map();

export function learnNames(nodes) {
    for (const { id, addresses } of nodes) nodeNames.set(id, addresses?.name);
}

/** Like `node 2 (lyon)`. Commands take the number, so it is always there. */
export function node(id) {
    return nodeNames.get(id) ? `node ${id} (${nodeNames.get(id)})` : `node ${id}`;
}

export function number(value) {
    if (value == null) return UNKNOWN;
    return value >= 100 ? WHOLE.format(value) : THREE_DIGITS.format(Math.round(value * 100) / 100);
}

export function count(value, noun) {
    return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function percent(share) {
    return `${number(Math.floor(share * 1000) / 10)} %`;
}

export function size(bytes) {
    if (bytes == null) return UNKNOWN;
    const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), SIZE_UNITS.length - 1);
    return `${number(bytes / 1024 ** power)} ${SIZE_UNITS[power]}`;
}

export function rate(bytesPerSecond) {
    return bytesPerSecond == null ? UNKNOWN : `${size(bytesPerSecond)}/s`;
}

export function duration(ms) {
    if (ms == null) return UNKNOWN;
    if (ms < 1000) return `${number(ms)} ms`;
    if (ms < 10_000) return `${number(Math.round(ms / 100) / 10)} s`;
    const largest = TIME_UNITS.findIndex(([, unitMs]) => ms >= unitMs);
    const [unit, unitMs] = TIME_UNITS[largest];
    const [smallUnit, smallMs] = TIME_UNITS[largest + 1] ?? [];
    const rest = smallUnit ? Math.floor((ms % unitMs) / smallMs) : 0;
    return `${Math.floor(ms / unitMs)} ${unit}${rest > 0 ? ` ${rest} ${smallUnit}` : ""}`;
}

/** The time of day in the browser's zone. */
export function clock(unixMs) {
    return new Date(unixMs).toTimeString().slice(0, 8);
}

/** Not an age, because that would be wrong if the browser's clock differs from that of the cluster. */
export function time(unixMs) {
    if (!unixMs) return UNKNOWN;
    const date = new Date(unixMs);
    const [month, day] = [date.getMonth() + 1, date.getDate()].map((part) => String(part).padStart(2, "0"));
    return `${date.getFullYear()}-${month}-${day} ${clock(unixMs)}`;
}

/** `catching_up` and `FetchingPacks` as plain words. */
export function words(name) {
    return name.replace(/(?<=[a-z])(?=[A-Z])|_/g, " ").toLowerCase();
}

export function shortened(text, lengthMax) {
    return text.length > lengthMax ? `${text.slice(0, lengthMax)}…` : text;
}

/** Escapes control characters, and those that are invisible or reverse the text, so that no key imitates another. */
export function visible(text) {
    return text.replace(/[\p{Cc}\p{Cf}]/gu, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
}

/** Null if the bytes are not UTF-8. With `isCut`, the last character may be incomplete. */
export function utf8(bytes, isCut = false) {
    try {
        return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
    } catch {
        return null;
    }
}

export function hex(byte) {
    return byte.toString(16).padStart(2, "0");
}

export function isPrintable(byte) {
    return byte >= 0x20 && byte < 0x7f;
}

export function hexDump(bytes) {
    const lines = [];
    for (let offset = 0; offset < bytes.length; offset += HEX_LINE_BYTES) {
        const line = [...bytes.subarray(offset, offset + HEX_LINE_BYTES)];
        const digits = line.map(hex).join(" ").padEnd(3 * HEX_LINE_BYTES);
        const letters = line.map((byte) => (isPrintable(byte) ? String.fromCharCode(byte) : ".")).join("");
        lines.push(`${offset.toString(16).padStart(6, "0")}  ${digits} ${letters}`);
    }
    return lines.join("\n");
}

/** Indents JSON, and returns other text as it is. `JSON.stringify` would round large integers and reorder fields. */
export function indented(text) {
    try {
        JSON.parse(text);
    } catch {
        return text;
    }
    let depth = 0;
    const lineBreak = (depthChange) => {
        depth += depthChange;
        return `\n${"  ".repeat(Math.min(depth, INDENT_LEVELS_MAX))}`;
    };
    return text.replace(JSON_TOKENS, (token) => {
        if (token === "{" || token === "[") return token + lineBreak(1);
        if (token === "}" || token === "]") return lineBreak(-1) + token;
        if (token === ",") return token + lineBreak(0);
        return token === ":" ? ": " : token.trim();
    });
}
