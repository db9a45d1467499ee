// Charts of requests, errors, CPU and memory.

import * as api from "./api.js";
import { bytes, clock, cpus } from "./format.js";
import { queryValue } from "./router.js";
import { useEffect, useRef, useState } from "./vendor/hooks.js";
import { Choice, Empty, Failure, Section, html, useLoaded } from "./widgets.js";

const PERIODS = {
  hour: { sampleMs: 10_000, reloadMs: 5000, interval: "10 seconds" },
  day: { sampleMs: 300_000, reloadMs: 60_000, interval: "5 minutes" },
};
const TICKS_MS = [1, 2, 5, 10, 20, 60, 120, 240, 360, 720].map((minutes) => minutes * 60_000);
const HEIGHT = 130;

/** @typedef {{title: string, read: (point: Api.UsagePoint, sampleMs: number) => number, format: (value: number) => string, minRange: number, tone?: string}} Series */

const perSecond = (/** @type {number} */ value) => `${Number(value.toFixed(2))}/s`;

/** @type {Series[]} */
const TRAFFIC = [
  { title: "Requests", read: (point, sampleMs) => (point.requests * 1000) / sampleMs, format: perSecond, minRange: 1 },
  { title: "Errors", read: (point, sampleMs) => (point.errors * 1000) / sampleMs, format: perSecond, minRange: 1, tone: "bad" },
];

/** @type {Series[]} */
const RESOURCES = [
  { title: "CPU", read: (point) => point.cpuMillis / 1000, format: cpus, minRange: 0.02 },
  { title: "Memory", read: (point) => point.memoryBytes / 2 ** 20, format: (value) => bytes(value * 2 ** 20), minRange: 1 },
];

/** @param {{of: api.Resource, hasRoutes?: boolean}} props With HTTP routes, request charts are shown even without traffic. */
export function UsageCharts({ of, hasRoutes }) {
  const period = queryValue("period") === "day" ? "day" : "hour";
  const { sampleMs, reloadMs, interval } = PERIODS[period];
  const { value: points, error } = useLoaded(() => api.usageHistory(of, period), `${of} ${period}`, reloadMs);
  const choice = html`<${Choice} label="Time range" field="period" options=${{ "": "1 hour", day: "24 hours" }} />`;
  const curves = hasRoutes || points?.some((point) => point.requests > 0) ? [...TRAFFIC, ...RESOURCES] : RESOURCES;
  return html`<${Section} title="The last ${period}" aside=${choice}>
    <${Failure} text=${error} />
    ${points?.length
      ? html`<div class="columns pairs">${curves.map((curve) => html`<${Chart} key=${curve.title} points=${points} sampleMs=${sampleMs} ...${curve} />`)}</div>`
      : points && html`<${Empty}>No measurements yet. Nodes add one every ${interval}.<//>`}
  <//>`;
}

/**
 * @param {Series & {points: Api.UsagePoint[], sampleMs: number}} props
 * The y-axis spans at least `minRange`, so that noise does not look like load.
 */
function Chart({ title, points, sampleMs, read, format, minRange, tone = "curve" }) {
  const area = useRef(/** @type {HTMLDivElement | null} */ (null));
  const [hoverText, setHoverText] = useState("");
  const values = points.map((point) => read(point, sampleMs));
  useEffect(() => {
    const element = /** @type {HTMLDivElement} */ (area.current);
    const [times, curve] = withGaps(points, values, sampleMs);
    const color = (/** @type {string} */ name) => () => getComputedStyle(element).getPropertyValue(name);
    const axis = { stroke: color("--muted"), grid: { stroke: color("--line"), width: 1 }, ticks: { show: false }, font: "12px system-ui" };
    // Most pages have no chart, so the library is loaded lazily.
    const drawn = import("./vendor/uplot.js").then(({ default: Plot }) => {
      /** @type {import("uplot").Options} */
      const options = {
        width: element.clientWidth,
        height: HEIGHT,
        ms: 1,
        legend: { show: false },
        cursor: { y: false, drag: { x: false } },
        scales: {
          x: { range: (_, first, last) => [Math.min(first, last - 30 * sampleMs), last] },
          y: { range: (_, __, max) => [0, Math.max(max * 1.15, minRange)] },
        },
        axes: [
          { ...axis, size: 26, space: 70, values: (_, ticks) => ticks.map((time) => clock(time).slice(0, 5)), incrs: TICKS_MS },
          { ...axis, size: 76, values: (_, ticks) => ticks.map(format) },
        ],
        series: [{}, { stroke: color(`--${tone}`), fill: color(`--${tone}-area`), width: 1.5, points: { show: times.length < 3 } }],
        hooks: { setCursor: [({ cursor: { idx } }) => setHoverText(idx == null || curve[idx] == null ? "" : `${format(curve[idx])} at ${clock(times[idx])}`)] },
      };
      const plot = new Plot(options, [times, curve], element);
      const resize = new ResizeObserver(() => plot.setSize({ width: element.clientWidth, height: HEIGHT }));
      resize.observe(element);
      return { plot, resize };
    });
    return () => void drawn.then(({ plot, resize }) => (resize.disconnect(), plot.destroy()));
  }, [points.at(-1)?.time]);
  const summary = `${format(values.at(-1) ?? 0)} last, ${format(Math.max(...values))} peak`;
  return html`<figure class="card">
    <figcaption class="heading"><strong>${title}</strong><span class="muted">${hoverText || summary}</span></figcaption>
    <div class="chart" ref=${area} aria-hidden="true"></div>
  </figure>`;
}

/**
 * Inserts gaps where samples are missing.
 * @param {Api.UsagePoint[]} points
 * @param {number[]} values
 * @param {number} sampleMs
 * @returns {[number[], (number | null)[]]}
 */
function withGaps(points, values, sampleMs) {
  const [times, curve] = [/** @type {number[]} */ ([]), /** @type {(number | null)[]} */ ([])];
  points.forEach((point, index) => {
    const [time, before] = [Date.parse(point.time), times.at(-1)];
    if (before && time - before > 2 * sampleMs) {
      times.push(before + sampleMs);
      curve.push(null);
    }
    times.push(time);
    curve.push(values[index]);
  });
  return [times, curve];
}
