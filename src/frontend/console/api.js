// Calls the node that has served this page: its methods by the Connect protocol, and its routes for
// records. It changes nothing, except to revoke its own access token. `ratoon dev` serves the page
// itself. It forwards these calls to a node, and also accepts steps that inject faults.

import { learnNames } from "./format.js";
import { TYPES } from "./schema.js";

// Relative, so that the console also works behind a proxy with a prefix.
const BASE = new URL("../", import.meta.url);
const TOKEN_ITEM = "ratoon.token";
const DISPOSABLE_ITEM = "ratoon.disposable";
const TIMEOUT_MS = 60_000;
// The status waits a few seconds for nodes that are down. A longer wait means that the called node is in trouble.
const STATUS_TIMEOUT_MS = 10_000;
// A step may wait for a transfer, and a check for all of them.
const STEP_TIMEOUT_MS = 3_600_000;

/** A failure of the node (docs/reference/errors.md). The code `unreachable` means that there was no response. */
export class Failure extends Error {
    constructor({ code, detail, hint = "", status = 0 }) {
        super(detail);
        Object.assign(this, { code, hint, status });
    }

    get needsLeader() {
        return this.code === "unavailable" || this.code === "no_quorum";
    }
}

/** Unlike a cookie, the session storage belongs to one tab, and no other site can make the browser send it. */
export const token = {
    get: () => sessionStorage.getItem(TOKEN_ITEM),
    /** Only an access token that was made for the console is disposable. An application may depend on any other. */
    set(text, isDisposable = false) {
        sessionStorage.setItem(TOKEN_ITEM, text.trim());
        sessionStorage.setItem(DISPOSABLE_ITEM, isDisposable);
    },
    isDisposable: () => sessionStorage.getItem(DISPOSABLE_ITEM) === "true",
    forget: () => [TOKEN_ITEM, DISPOSABLE_ITEM].forEach((item) => sessionStorage.removeItem(item)),
};

export function revokeToken() {
    return call("Clients/RevokeAccessToken", {}, STATUS_TIMEOUT_MS);
}

/** From the last status. It saves `evenIfStale` the wait for a read that would fail. */
let isLeaderMissing = false;

let isServedByDev = false;

/** Null unless `ratoon dev` serves the page. `nodes` says what was done to each node. */
export function dev() {
    const send = (path, options) => request(`dev/${path}`, options, (answer) => answer.json());
    return isServedByDev ? {
        nodes: async () => (await send("nodes", { timeoutMs: STATUS_TIMEOUT_MS })).nodes,
        step: (words) => send("step", { method: "POST", body: words, timeoutMs: STEP_TIMEOUT_MS }),
        check: () => send("check", { method: "POST", timeoutMs: STEP_TIMEOUT_MS }),
    } : null;
}

export async function getEvents() {
    return (await call("Cluster/Status", { events: true }, STATUS_TIMEOUT_MS)).events;
}

/** Adds the `health`, the `transfers` of all nodes, and the `pins` of the node with the newest state. */
export async function getStatus() {
    const status = await call("Cluster/Status", {}, STATUS_TIMEOUT_MS);
    const { leader, conditions, nodes } = status;
    isLeaderMissing = leader === 0;
    learnNames(nodes);
    return {
        ...status,
        health: ["critical", "warning"].find((worst) => conditions.some((it) => it.severity === worst)) ?? "ok",
        transfers: nodes.flatMap((node) => node.transfers),
        pins: nodes.toSorted((one, other) => other.applied_index - one.applied_index)[0]?.pins ?? [],
    };
}

/** Calls a method of proto/ratoon/v1, like `Changes/Log`. The request is in the JSON mapping of protobuf. */
export async function call(method, message, timeoutMs) {
    const headers = { "Content-Type": "application/json" };
    const options = { method: "POST", body: JSON.stringify(message), headers, timeoutMs };
    return converted(await request(`ratoon.v1.${method}`, options, (answer) => answer.json()), TYPES[method]);
}

/**
 * Integers become numbers, `NODE_ROLE_LEADER` becomes `leader`, a collection's name `NAMESPACE/NAME`, bytes
 * an array, and an absent field null. A cursor stays text, because it is only put into addresses and sent back.
 */
function converted(value, type) {
    if (value === undefined) return null;
    if (Array.isArray(value)) return value.map((item) => converted(item, type));
    if (type === "CollectionName") return `${value.namespace}/${value.name}`;
    if (type in TYPES) {
        return mapValues(TYPES[type], (fieldType, name) => (name === "cursor" ? value.cursor : converted(value[name], fieldType)));
    }
    const [kind, name] = type.split(" ");
    if (kind === "map") return mapValues(value, (item) => converted(item, name));
    if (kind === "enum") return String(value).toLowerCase().replace(`${name}_`, "").replace("unspecified", "unknown");
    if (kind === "bytes") return fromBase64(value);
    return kind === "string" || kind === "bool" ? value : Number(value);
}

function mapValues(object, change) {
    return Object.fromEntries(Object.entries(object).map(([key, value]) => [key, change(value, key)]));
}

export function fromBase64(text) {
    return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

export function consistency(stale) {
    return { level: stale ? "LEVEL_STALE" : "LEVEL_LINEARIZABLE" };
}

/** Calls a route, like `records/NAMESPACE/NAME`. */
export function get(path, query) {
    return request(`v1/${path}`, { query }, (answer) => answer.json());
}

/** The first bytes of a value or a file, so that a huge one costs no more than a small one. */
export async function getContent(path, query, bytesMax) {
    const read = async (answer) => {
        const bytes = new Uint8Array(await answer.arrayBuffer());
        return {
            bytes,
            size: Number(answer.headers.get("Content-Range")?.split("/")[1] ?? bytes.length),
            contentType: answer.headers.get("Content-Type"),
            version: answer.headers.get("ETag")?.match(/\d+/)?.[0],
        };
    };
    try {
        return await request(`v1/${path}`, { query, headers: { Range: `bytes=0-${bytesMax - 1}` } }, read);
    } catch (failure) {
        // Every range is outside of an empty value.
        if (failure.status !== 416) throw failure;
        return request(`v1/${path}`, { query }, read);
    }
}

/** Calls `read(stale)`, with `true` only if the cluster cannot serve a linearizable read. Adds `isStale`. */
export async function evenIfStale(read) {
    if (!isLeaderMissing) {
        try {
            return { ...(await read(false)), isStale: false };
        } catch (failure) {
            if (!failure.needsLeader) throw failure;
        }
    }
    return { ...(await read(true)), isStale: true };
}

/**
 * `NAMESPACE/NAME` as two segments of a path. Throws for any other text: it may come from a URL that an attacker
 * has written, and pages show it in commands to copy.
 */
export function collectionPath(name) {
    if (!/^[a-z0-9][a-z0-9._-]*\/[a-z0-9][a-z0-9._-]*$/.test(name)) {
        throw new Failure({ code: "invalid_name", detail: "the link does not name a collection" });
    }
    return name;
}

/** The same as a field of a request. */
export function collectionName(text) {
    const [namespace, name] = collectionPath(text).split("/");
    return { namespace, name };
}

/** Omits the parameters that are empty. */
export function queryString(parameters = {}) {
    const present = Object.entries(parameters).filter(([, value]) => value);
    return present.length > 0 ? `?${new URLSearchParams(present)}` : "";
}

async function request(path, { method, body, query, headers, timeoutMs = TIMEOUT_MS }, read) {
    // `fetch` would throw for other characters in a header, which would look like a fault of the network.
    if (!/^[!-~]+$/.test(token.get() ?? "")) {
        throw new Failure({ code: "unauthenticated", detail: "the access token is malformed" });
    }
    try {
        const answer = await fetch(new URL(path + queryString(query), BASE), {
            method,
            body,
            headers: { ...headers, Authorization: `Bearer ${token.get()}` },
            // Keeps records out of the browser's cache on disk.
            cache: "no-store",
            signal: AbortSignal.timeout(timeoutMs),
        });
        isServedByDev ||= answer.headers.has("Ratoon-Dev");
        if (!answer.ok) throw await failureOf(answer);
        return await read(answer);
    } catch (error) {
        if (error instanceof Failure) throw error;
        const isLate = error.name === "TimeoutError";
        throw new Failure({
            code: "unreachable",
            detail: `${location.host} ${isLate ? `has not answered in ${timeoutMs / 1000} s` : "cannot be reached"}`,
            hint: "check the node, and your tunnel or proxy; or open the console of another node",
        });
    }
}

/** Routes send a problem document, and methods an error of Connect. Anything else is from a proxy. */
async function failureOf(answer) {
    const type = answer.headers.get("Content-Type");
    if (type === "application/problem+json") return new Failure(await answer.json());
    const failure = type === "application/json" && (await answer.json()).details?.[0]?.debug;
    if (failure) return new Failure({ ...failure, detail: failure.message, status: answer.status });
    const detail = `${location.host} has answered with the HTTP status ${answer.status}`;
    return new Failure({ code: "unreachable", detail, hint: "check the proxy in front of the node" });
}
