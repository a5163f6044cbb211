// Draws the values of one column over time.

import { make } from "./elements.js";

const WIDTH = 1000;
const HEIGHT = 200;

// Returns a line chart of [time, value] points, which are ordered by time. `formatTime` labels the horizontal axis.
export function chart(name, points, formatTime) {
  if (points.length < 2) return make("p", { class: "empty" }, `A chart needs two rows with a value in ${name}.`);

  const values = points.map(([, value]) => value);
  const low = Math.min(...values);
  const high = Math.max(...values);
  const first = points[0][0];
  const last = points.at(-1)[0];

  const fraction = (value, from, to) => (from === to ? 0.5 : (value - from) / (to - from));
  const x = (time) => (WIDTH * fraction(time, first, last)).toFixed(1);
  const y = (value) => (HEIGHT * fraction(value, high, low)).toFixed(1);
  const path = points.map(([time, value], n) => `${n ? "L" : "M"}${x(time)} ${y(value)}`);

  const axis = (kind, ...labels) => make("div", { class: kind }, labels.map((label) => make("small", {}, label)));
  const label = (value) => (Number.isInteger(value) ? value : Number(value.toPrecision(6)));
  return make("figure", { class: "plot" },
    axis("values", label(high), label(low)),
    make("svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", class: "line",
        "aria-label": `${name} in ${points.length} rows: between ${low} and ${high}, and ${values.at(-1)} in the newest` },
      make("path", { class: "stroke", d: path.join("") })),
    axis("times", formatTime(first), formatTime(last)));
}
