// Shared components: function colours, states, copyable code, small charts and empty states.

import { h } from "preact";
import { useEffect, useState } from "preact/hooks";
import htm from "htm";

export const html = htm.bind(h);

const HUES = 8;
const given = new Map(); // {function: its hue}

// A function keeps its hue as long as it is among the first, so that colours don't jump.
export const giveHues = (names) => {
  const first = names.slice(0, HUES);
  for (const name of [...given.keys()]) if (!first.includes(name)) given.delete(name);
  for (const name of first) {
    if (given.has(name)) continue;
    const taken = [...given.values()];
    given.set(name, [...Array(HUES).keys()].find((hue) => !taken.includes(hue)));
  }
};
export const hue = (name) => (given.has(name) ? `var(--f${given.get(name)})` : "var(--rest)");

export const link = (screen, parameters = {}) => {
  const set = Object.entries(parameters).filter(([, value]) => value !== "" && value !== undefined);
  return `#/${screen}${set.length ? `?${new URLSearchParams(set)}` : ""}`;
};

// Like useState, but the value survives leaving the screen and reloading the page.
export function useKept(key, initial) {
  const read = () => {
    try {
      return JSON.parse(sessionStorage.getItem(key)) ?? initial;
    } catch {
      return initial; // storage is disabled
    }
  };
  const [value, set] = useState(read);
  const keep = (next) => {
    set(next);
    try {
      sessionStorage.setItem(key, JSON.stringify(next));
    } catch {
      // storage is disabled or full
    }
  };
  return [value, keep];
}

// The short form of an ID that the commands show and accept.
export const shortId = (id) => (id.length > 32 ? `${id.slice(16, 22)}-${id.slice(32, 48).replace(/^0+(?=.)/, "")}` : id.slice(16, 22));

const WORDS = { WAITING: "waiting for arguments", PENDING_CREATION: "starting", PAUSED: "paused in the debugger" };
export const State = ({ of }) =>
  html`<span class="state ${of.toLowerCase()}">${WORDS[of] ?? of.toLowerCase()}</span>`;

// The reason for a wait, without the name that is already shown above it.
export const reasonOf = (name, why) => (why.startsWith(`${name} `) ? why.slice(name.length + 1) : why);

// A source location, shortened to its folder and file. The tooltip has the full path.
export const Place = ({ at }) => html`<span title=${at}>${at.split("/").slice(-2).join("/")}</span>`;

export const Head = ({ title, children }) => html`<div class="head"><h2>${title}</h2>${children}</div>`;

export function Copy({ text, shown = text }) {
  const [done, set] = useState(false);
  const copy = () => navigator.clipboard?.writeText(text).then(() => set(true), () => set(false));
  useEffect(() => {
    const timer = done && setTimeout(() => set(false), 2000);
    return () => clearTimeout(timer);
  }, [done]);
  const able = Boolean(navigator.clipboard);
  return html`<div class="copy">
    <pre class="own">${shown}</pre>
    ${able && html`<button onClick=${copy}>${done ? "Copied" : "Copy"}</button>`}
  </div>`;
}

export const Empty = ({ title, text, code }) => html`<div class="empty">
  <h2>${title}</h2>
  <p>${text}</p>
  ${code && html`<${Copy} text=${code} />`}
</div>`;

export const Notice = ({ text }) => text && html`<p class="notice" role="alert">${text}</p>`;

// What an answer lacks: processes that have not responded, and hosts that have taken their records with them.
export const Gaps = ({ of: { silent = [], missing = [] } }) => html`
  ${silent.length > 0 && html`<p class="late">${silent.slice(0, 5).join(" · ")}</p>`}
  ${missing.length > 0 &&
  html`<p class="late">What ran on ${missing.slice(0, 5).join(", ")}${missing.length > 5 && ` and ${missing.length - 5} more`} is missing from the totals and lists, because its node has ended.</p>`}
`;

// A traceback, with library frames dimmed and the last line highlighted.
export const Traceback = ({ text }) => {
  const lines = text.trimEnd().replace(/\x1b\[[\d;]*m/g, "").replace(/[^\P{Cc}\n\t]/gu, " ").split("\n");
  const last = lines.findLastIndex((line, at) => at > 0 && lines[at - 1].startsWith(" ") && !line.startsWith(" "));
  let quiet = false;
  return html`<pre class="traceback">
${lines.map((line, at) => {
      if (line.startsWith("  File ")) quiet = /site-packages|[/]lib[/]python|[/]zmesh[/]/.test(line);
      const look = last >= 0 && at >= last ? "last" : quiet && line.startsWith(" ") ? "theirs" : "";
      return html`<span class=${look}>${line + "\n"}</span>`;
    })}</pre>`;
};

// Values from 0 to `most` as a line; the newest is at the right.
export const Spark = ({ values, most = 1, label }) => {
  if (!(values?.length > 1)) return null;
  const at = (value, index) => `${index},${(24 - (22 * Math.min(value, most)) / (most || 1)).toFixed(1)}`;
  const line = `M${values.map(at).join("L")}`;
  const width = values.length - 1;
  return html`<svg class="spark" viewBox="0 0 ${width} 26" preserveAspectRatio="none" role="img" aria-label=${label}>
    <path class="under" d="${line}L${width},26L0,26Z" />
    <path d=${line} />
  </svg>`;
};

// A sortable column header.
export const Sorter = ({ by, name, order, set, ...rest }) => {
  const [key, down] = order;
  const sorted = key === by ? (down ? "descending" : "ascending") : undefined;
  return html`<th aria-sort=${sorted} ...${rest}>
    <button onClick=${() => set([by, key === by ? !down : true])}>${name}${sorted ? (down ? " ↓" : " ↑") : ""}</button>
  </th>`;
};

export const sorted = (rows, [key, down]) =>
  [...rows].sort((a, b) => {
    const [x, y] = [a[key] ?? -1, b[key] ?? -1];
    return (x < y ? -1 : x > y ? 1 : 0) * (down ? -1 : 1);
  });
