// Draws the nodes on a circle, with their links and transfers.

import { h } from "./dom.js";
import * as format from "./format.js";

const SIZE = 440;
const NODE_RADIUS = 34;
const NAME_LETTERS_MAX = 18;
// With more nodes, the labels would cover each other.
const LABELLED_NODES_MAX = 5;
const NOTABLE_LOSS = 0.01;
const NOTABLE_BYTES_PER_SECOND = 100_000;
const SENDING_BYTES_PER_SECOND = 10_000;

/** One for each pair of nodes, from what both ends report of both channels. */
export function linksOf({ nodes }) {
    return nodes.flatMap((one, index) => nodes.slice(index + 1).map((other) => {
        const reported = (node, peer) => node.channels.filter((channel) => channel.peer === peer.id);
        const directions = [reported(one, other), reported(other, one)];
        const up = directions.flat().filter((channel) => channel.state === "up");
        const most = (figure) => Math.max(0, ...up.map(figure));
        const traffic = (channels) => channels.reduce((sum, channel) =>
            sum + channel.sent_bytes_per_second + channel.received_bytes_per_second, 0);
        return {
            ends: [one.id, other.id],
            isDown: !one.reachable || !other.reachable || !up.some((channel) => channel.kind === "raft"),
            bytesPerSecond: Math.max(...directions.map(traffic)),
            loss: most((channel) => channel.loss),
            roundTripMs: most((channel) => channel.round_trip_us) / 1000,
        };
    }));
}

/** `devNodes` is null outside of `ratoon dev`. It knows of a fault before any node does. */
export function clusterPicture(status, devNodes) {
    const { nodes, leader } = status;
    const radius = nodes.length === 1 ? 0 : SIZE / 2 - NODE_RADIUS - 14;
    const places = new Map(nodes.map((node, index) => {
        const angle = (2 * Math.PI * index) / nodes.length;
        return [node.id, [radius * Math.sin(angle), -radius * Math.cos(angle)]];
    }));
    const heights = [...places.values()].map(([, y]) => y);
    const top = Math.min(...heights) - NODE_RADIUS - 30;
    const height = Math.max(...heights) + NODE_RADIUS + 30 - top;
    const devNode = (id) => devNodes?.find((node) => node.id === id);
    const links = linksOf(status).map((link) =>
        ({ ...link, isDown: link.isDown || Boolean(devNode(link.ends[0])?.cut_from.includes(link.ends[1])) }));
    const transfers = status.transfers.filter((transfer) => transfer.finished_unix_ms === 0);
    const flows = transfers.flatMap((transfer) => sendersOf(transfer, nodes)
        .filter((sender) => sender !== transfer.receiver && places.has(sender) && places.has(transfer.receiver))
        .map((sender) => {
            const { isDown } = links.find(({ ends }) => ends.includes(sender) && ends.includes(transfer.receiver));
            return flow([sender, transfer.receiver], places, isDown || Boolean(transfer.stall_reason));
        }));
    const label = `${format.count(nodes.length, "node")}; ${leader ? `${format.node(leader)} leads` : "no leader"}`;
    return h("svg.cluster", { viewBox: `${-SIZE / 2} ${top} ${SIZE} ${height}`, role: "img", "aria-label": label },
        h("g", links.map((link) => line(link, places))),
        h("g", flows),
        h("g", links.map((link) => lineLabel(link, places, nodes.length))),
        h("g", nodes.map((node) =>
            circle(node, places.get(node.id), transfers.find(({ receiver }) => receiver === node.id), devNode(node.id)))));
}

/** A transfer names the sources of its snapshot. Packs come from any node, which only the traffic shows. */
function sendersOf({ receiver, state, source, sources }, nodes) {
    const sendsPacks = (channel) =>
        channel.peer === receiver && channel.kind === "bulk" && channel.sent_bytes_per_second >= SENDING_BYTES_PER_SECOND;
    const sending = state === "FetchingPacks" ? nodes.filter((node) => node.channels.some(sendsPacks)) : [];
    if (sending.length > 0) return sending.map((node) => node.id);
    return sources.length > 0 ? sources : [source];
}

/** The point at this share of the way from one node to another. */
function between([from, to], places, share) {
    const [[x, y], [endX, endY]] = [places.get(from), places.get(to)];
    return [x + share * (endX - x), y + share * (endY - y)];
}

function segment(ends, places) {
    return `M${places.get(ends[0])} L${places.get(ends[1])}`;
}

function line({ ends, isDown, loss, bytesPerSecond }, places) {
    const kinds = [isDown ? "down" : loss >= NOTABLE_LOSS && "lossy", !isDown && bytesPerSecond >= NOTABLE_BYTES_PER_SECOND && "busy"];
    return h("path", { class: ["link", ...kinds.filter(Boolean)].join(" "), d: segment(ends, places), "data-key": ends.join("-") });
}

function lineLabel({ ends, isDown, loss, bytesPerSecond }, places, nodeCount) {
    // The middles of two diagonals may be the same point.
    const isDiagonal = nodeCount > 3 && ![1, nodeCount - 1].includes(Math.abs(
        [...places.keys()].indexOf(ends[0]) - [...places.keys()].indexOf(ends[1])));
    const [x, y] = between(ends, places, isDiagonal ? 0.68 : 0.5);
    if (isDown) return h("text.cross", { x, y }, "✕");
    if (nodeCount > LABELLED_NODES_MAX) return null;
    return [
        h("text.figure", { x, y: y - (loss >= NOTABLE_LOSS ? 8 : 0) }, format.rate(bytesPerSecond)),
        loss >= NOTABLE_LOSS && h("text.figure.lossy", { x, y: y + 8 }, `${format.percent(loss)} loss`),
    ];
}

function flow(ends, places, isStalled) {
    const [[x, y], [endX, endY]] = ends.map((id) => places.get(id));
    const length = Math.hypot(endX - x, endY - y);
    const tip = between(ends, places, 1 - (NODE_RADIUS + 8) / length);
    const degrees = (Math.atan2(endY - y, endX - x) * 180) / Math.PI;
    return h("g", { class: isStalled ? "flow stalled" : "flow", "data-key": ends.join("-") },
        h("path.stream", { d: `M${x},${y} L${tip}` }),
        h("path.arrow", { d: "M0,0 l-13,-7 v14 z", transform: `translate(${tip}) rotate(${degrees})` }));
}

function circle(node, [x, y], transfer, devNode) {
    let [kind, state] = [node.role === "leader" ? "leader" : "member", node.role];
    if (transfer) state = `${Math.floor((100 * transfer.done_bytes) / Math.max(transfer.total_bytes, 1))} %`;
    if (!node.reachable) [kind, state] = ["silent", "no answer"];
    if (devNode?.is_paused) [kind, state] = ["silent", "paused"];
    if (devNode && devNode.pid === null) [kind, state] = ["silent", "killed"];
    const share = transfer ? transfer.done_bytes / Math.max(transfer.total_bytes, 1) : 0;
    return h("g", { class: `node ${kind}`, transform: `translate(${x},${y})`, "data-key": node.id },
        h("circle", { r: NODE_RADIUS }),
        transfer && h("circle.progress", { r: NODE_RADIUS + 4, pathLength: 1, "stroke-dasharray": `${share} 1` }),
        h("text.id", { y: -8 }, node.id),
        h("text", { y: 12 }, state),
        h("text.name", { y: (y < -1 ? -1 : 1) * (NODE_RADIUS + 18) }, node.addresses?.name.slice(0, NAME_LETTERS_MAX)));
}
