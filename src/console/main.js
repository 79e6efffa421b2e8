// Signs in, polls the status, and shows the page that the address names, like `#/collection?name=prod/users`.

import { Failure, getStatus, token } from "./api.js";
import { address, badge, empty, failureNote, h, heading, patch } from "./dom.js";
import * as format from "./format.js";
import { collectionsPage } from "./pages/collections.js";
import { backupsPage, mirrorsPage } from "./pages/copies.js";
import { healthPage } from "./pages/health.js";
import { collectionPage, recordPage } from "./pages/records.js";
import { requestsPage } from "./pages/requests.js";
import { spacePage } from "./pages/space.js";
import { observeTransfers, transfersPage } from "./pages/transfers.js";

const POLL_MS = 1000;

/**
 * `render({ parameters, status, statusUnixMs, isOutdated, reload })` returns the content, or a promise of it.
 * A page with `isLive` is rendered after each poll; one with `needsStatus` only if there is a status.
 * A page with a `parent` has no entry in the navigation.
 */
const PAGES = new Map([
    ["health", { title: "Health", render: healthPage, isLive: true, needsStatus: true }],
    ["transfers", { title: "Transfers", render: transfersPage, isLive: true, needsStatus: true }],
    ["collections", { title: "Collections", render: collectionsPage }],
    ["collection", { title: "Collection", render: collectionPage, parent: "collections" }],
    ["record", { title: "Record", render: recordPage, parent: "collections" }],
    ["mirrors", { title: "Mirrors", render: mirrorsPage, isLive: true }],
    ["backups", { title: "Backups", render: backupsPage, isLive: true, needsStatus: true }],
    ["space", { title: "Space", render: spacePage }],
    ["requests", { title: "Requests", render: requestsPage, isLive: true, needsStatus: true }],
]);

const main = document.querySelector("main");
const nav = document.querySelector("nav");
const byId = (id) => document.getElementById(id);

/** The last status and its time, and the failure of the last poll. Null while signed out. */
let session = null;
/** The page that the address names. Each navigation creates a new one, so that late answers can be dropped. */
let view = null;

function handleAddress() {
    const given = new URLSearchParams(location.hash.slice(1)).get("token");
    if (given !== null) {
        // The token must not stay in the address bar, where it would be copied or bookmarked.
        history.replaceState(null, "", address("health"));
        token.set(given);
    }
    if (!token.get()) signOut();
    else if (given !== null || !session) signIn();
    // Until the first poll has ended, there is no view. That poll reads the address.
    else if (view) navigate();
}

async function signIn() {
    const own = (session = { status: null, statusUnixMs: 0, failure: null });
    view = null;
    setSignedIn(true);
    main.replaceChildren(empty("Loading…"));
    while (session === own) {
        await poll(own);
        await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    }
}

function signOut(failure) {
    token.forget();
    session = view = null;
    for (const element of [main, byId("alarm"), byId("health")]) element.replaceChildren();
    byId("refusal").textContent = failure ? `The token was refused: ${failure.message}.` : "";
    document.title = "Sign in · ratoon";
    setSignedIn(false);
    byId("token").focus();
}

function setSignedIn(isSignedIn) {
    for (const element of [main, nav, byId("session")]) element.hidden = !isSignedIn;
    byId("sign-in").hidden = isSignedIn;
}

async function poll(own) {
    try {
        const status = await getStatus();
        Object.assign(own, { status, statusUnixMs: Date.now(), failure: null });
    } catch (failure) {
        own.failure = failure;
    }
    if (session !== own) return;
    if (own.failure?.code === "unauthenticated") return signOut(own.failure);
    if (own.failure?.code === "permission_denied") own.status = null;
    if (!own.failure) observeTransfers(own.status);
    if (!view) return navigate();
    showHealth();
    if (view.page.isLive && !view.isLoading) render(view, (content) => patch(main, content));
}

/** A token without the grant `operate` has no status, but that is no reason for an alarm. */
function isOutdated() {
    return session.failure !== null && session.failure.code !== "permission_denied";
}

function showHealth() {
    const { status, statusUnixMs, failure } = session;
    let [tone, text] = ["unknown", "health not visible"];
    if (isOutdated()) [tone, text] = ["critical", "no answer"];
    else if (status) [tone, text] = [status.health, status.health === "ok" ? "healthy" : status.health];
    patch(byId("health"), badge(tone, text));
    document.title = `${tone === "ok" || tone === "unknown" ? "" : `(${text}) `}${view.page.title} · ratoon`;

    main.classList.toggle("outdated", isOutdated());
    patch(byId("alarm"), isOutdated() && [
        h("strong", "The console gets no status from its node: "),
        `${failure.message}. `,
        status && `The last status is from ${format.clock(statusUnixMs)}. `,
        "The console keeps trying.",
    ]);
}

async function navigate() {
    const [, wanted, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
    const name = PAGES.has(wanted) ? wanted : "health";
    const page = PAGES.get(name);
    const [previous, focusedId] = [view, document.activeElement.id];
    view = { page, parameters: Object.fromEntries(new URLSearchParams(query)), isLoading: false };

    patch(nav, [...PAGES].filter(([, { parent }]) => !parent).map(([entry, { title }]) =>
        h("a", { href: address(entry), "aria-current": entry === (page.parent ?? name) && "page" }, title)));
    showHealth();
    main.replaceChildren(empty("Loading…"));
    await render(view, (content) => {
        main.replaceChildren(...h("div", content).childNodes);
        // A control that has caused the navigation keeps the focus. Otherwise the keyboard continues in the page.
        if (previous) (byId(focusedId) ?? main).focus({ preventScroll: true });
    });
}

async function render(own, show) {
    const { page, parameters } = own;
    const { status, statusUnixMs, failure } = session;
    let content;
    own.isLoading = true;
    try {
        if (page.needsStatus && !status) throw failure;
        content = await page.render({ parameters, status, statusUnixMs, isOutdated: isOutdated(), reload: navigate });
    } catch (error) {
        // Anything else is a bug of the console. The page shows it, too, and does not keep its old content.
        if (!(error instanceof Failure)) console.error(error);
        const retry = page.isLive ? [] : [h("button", { id: "reload", onclick: navigate }, "Try again")];
        content = [heading(page.title, null, ...retry), failureNote(error)];
    }
    own.isLoading = false;
    if (view === own) show(content);
}

byId("sign-in").addEventListener("submit", (event) => {
    event.preventDefault();
    token.set(byId("token").value);
    event.target.reset();
    signIn();
});
byId("sign-out").addEventListener("click", () => signOut());
addEventListener("hashchange", handleAddress);
handleAddress();
