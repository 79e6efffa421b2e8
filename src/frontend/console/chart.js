// A chart of values over time. It is the only module that uses uPlot, which index.html loads as a global.

import { h } from "./dom.js";
import * as format from "./format.js";

const HEIGHT = 170;
// Lines differ in their dashes as well as in their colours, which are `--series-N` in console.css.
const STROKES = [
    { dash: [], border: "solid" },
    { dash: [7, 4], border: "dashed" },
    { dash: [2, 3], border: "dotted" },
];
const COLOURS = 5;
const DARK = matchMedia("(prefers-color-scheme: dark)");
// Modes of `uPlot.join`. Each node samples at its own times, and a gap must also cover the times of the others.
const [NULL_RETAIN, NULL_EXPAND] = [1, 2];
const SECOND_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600];
const BINARY_STEPS = Array.from({ length: 44 }, (_, power) => 2 ** power);

/**
 * Each line is `{ label, points }`, with points `[unixSeconds, value]` in the order of time; null is a gap.
 * `unit` formats a value. With `isBytes`, the grid is at powers of two.
 */
export function chart({ title, lines, unit, isBytes = false }) {
    const plot = h("time-chart");
    plot.model = { lines, unit, isBytes };
    return h("figure", { "data-key": title }, h("figcaption", title), plot);
}

class TimeChart extends HTMLElement {
    #plot = null;
    #resizes = new ResizeObserver(() => this.#plot.setSize(this.#size()));
    #recreate = () => {
        this.#plot?.destroy();
        this.#plot = new uPlot({ ...this.#size(), ...options(this.model) }, dataOf(this.model), this);
        this.#showNewest();
    };

    connectedCallback() {
        this.#recreate();
        this.#resizes.observe(this);
        // A canvas does not follow the style sheet.
        DARK.addEventListener("change", this.#recreate);
        this.onmouseleave = () => this.#showNewest();
    }

    disconnectedCallback() {
        this.#resizes.disconnect();
        DARK.removeEventListener("change", this.#recreate);
        this.#plot.destroy();
        this.#plot = null;
    }

    /** Called by `patch`. */
    updateFrom({ model }) {
        const labels = ({ lines }) => lines.map((line) => line.label).join();
        const hasSameLines = labels(model) === labels(this.model);
        this.model = model;
        if (!hasSameLines) return this.#recreate();
        this.#plot.setData(dataOf(model));
        this.#showNewest();
    }

    #size() {
        return { width: this.clientWidth, height: HEIGHT };
    }

    /** The legend has the newest values unless the mouse points at others, so the chart also works without one. */
    #showNewest() {
        // uPlot draws in a microtask, and resets the legend then.
        queueMicrotask(() => {
            if (!this.#plot || this.matches(":hover")) return;
            const idxs = this.#plot.data.map((values) => values.findLastIndex((value) => value !== undefined));
            this.#plot.setLegend({ idxs });
        });
    }
}

customElements.define("time-chart", TimeChart);

function dataOf({ lines }) {
    const tables = lines.map(({ points }) => [points.map(([time]) => time), points.map(([, value]) => value)]);
    return uPlot.join(tables, lines.map(() => [NULL_RETAIN, NULL_EXPAND]));
}

/** A value between two gaps is on no line, so it needs a dot. `undefined` is the time of a point of another line. */
function isolatedPoints(plot, series) {
    const own = [...plot.data[series].entries()].filter(([, value]) => value !== undefined);
    const isGap = (position) => own[position]?.[1] == null;
    return own.filter((_, at) => !isGap(at) && isGap(at - 1) && isGap(at + 1)).map(([index]) => index);
}

function options({ lines, unit, isBytes }) {
    const style = getComputedStyle(document.body);
    const colour = (name) => style.getPropertyValue(`--${name}`);
    const clock = (seconds) => (seconds == null ? format.UNKNOWN : format.clock(seconds * 1000));
    const axis = {
        stroke: colour("muted"),
        font: `11px ${style.fontFamily}`,
        grid: { stroke: colour("line"), width: 1 },
        ticks: { show: false },
    };
    const series = lines.map(({ label }, index) => ({
        label,
        stroke: colour(`series-${(index % COLOURS) + 1}`),
        dash: STROKES[index % STROKES.length].dash.map((length) => length * devicePixelRatio),
        width: 2,
        points: { show: false, size: 4, filter: isolatedPoints },
        value: (_, value) => unit(value),
    }));
    return {
        series: [{ label: "at", value: (_, seconds) => clock(seconds) }, ...series],
        axes: [
            { ...axis, size: 28, space: 70, incrs: SECOND_STEPS, values: (_, times) => times.map(clock) },
            { ...axis, size: 72, incrs: isBytes ? BINARY_STEPS : undefined, values: (_, values) => values.map(unit) },
        ],
        scales: {
            x: { range: (_, first, last) => [Math.min(first, last - 10), last] },
            y: { range: (_, __, highest) => [0, highest > 0 ? highest * 1.15 : 1] },
        },
        // New data would undo a zoom a second later.
        cursor: { y: false, drag: { x: false } },
        legend: { markers: { dash: (_, index) => STROKES[(index - 1) % STROKES.length].border } },
    };
}
