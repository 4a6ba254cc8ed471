// Each worker's recent runs as a timeline. It uses a canvas, because there may be thousands.

import { useEffect, useRef, useState } from "preact/hooks";
import { clock, count, duration } from "zmesh/format";
import { html, hue, link } from "zmesh/parts";

const AXIS = 22;
const ENDS = ["", "failed", "was cancelled", "its worker died"];
const CANCELLED = 2;

const SPAN_S = 30;
const JITTER_S = 0.05; // between two readings of another host's clock

// Merge the runs of a new response, and drop those that have scrolled out of view.
export const mergeLanes = (last, fresh) => {
  const from_s = fresh.to_s - SPAN_S;
  const functions = [...last.functions];
  const places = fresh.functions.map((name) => (functions.includes(name) ? functions.indexOf(name) : functions.push(name) - 1));
  const rows = new Map(last.rows.map((row) => [`${row.node} ${row.pid}`, { ...row, runs: row.runs.filter((run) => run[1] > from_s) }]));
  for (const row of fresh.rows) {
    const runs = row.runs.map((run) => run.with(2, places[run[2]]));
    const starts = new Map(runs.map((run) => [run[5], run[0]]));
    const old = rows.get(`${row.node} ${row.pid}`)?.runs ?? [];
    const kept = old.filter((run) => !(Math.abs(starts.get(run[5]) - run[0]) < JITTER_S));
    rows.set(`${row.node} ${row.pid}`, { ...row, runs: [...kept, ...runs] });
  }
  const order = (a, b) => a.node_name.localeCompare(b.node_name) || (a.node < b.node ? -1 : a.node > b.node ? 1 : a.pid - b.pid);
  return { ...fresh, from_s, functions, rows: [...rows.values()].filter((row) => row.runs.length).sort(order).slice(0, 64) };
};

const heightOf = (rows) => (rows <= 8 ? 20 : rows <= 16 ? 14 : rows <= 32 ? 10 : 5);

function draw(canvas, lanes, chosen) {
  const [width, tall, scale] = [canvas.clientWidth, heightOf(lanes.rows.length), devicePixelRatio || 1];
  const height = tall * lanes.rows.length + AXIS;
  canvas.style.height = `${height}px`;
  canvas.width = Math.round(width * scale);
  canvas.height = Math.round(height * scale);
  const pen = canvas.getContext("2d");
  pen.scale(scale, scale);
  const probe = canvas.previousElementSibling;
  const colour = (text) => {
    probe.style.color = text;
    return getComputedStyle(probe).color;
  };
  const [sunken, soft, ink, fail] = ["--sunken", "--soft", "--ink", "--fail"].map((name) => colour(`var(${name})`));
  const colours = lanes.functions.map((name) => colour(hue(name)));
  const x = (time) => ((time - lanes.from_s) / (lanes.to_s - lanes.from_s)) * width;
  const gap = tall > 8 ? 2 : 1;
  lanes.rows.forEach((row, at) => {
    const y = at * tall;
    pen.fillStyle = sunken;
    pen.fillRect(0, y, width, tall - gap);
    for (const [start, end, kind, outcome] of row.runs) {
      const left = Math.max(0, x(start));
      const right = Math.min(width, x(end ?? lanes.to_s));
      if (right <= 0) continue;
      const hasFailed = outcome && outcome !== CANCELLED;
      pen.fillStyle = hasFailed ? fail : colours[kind];
      pen.fillRect(left, y, Math.max(hasFailed ? 3 : 0.5, right - left - (right - left > 4 ? 1 : 0)), tall - gap);
      if (hasFailed && tall >= 10 && right - left > 9) {
        pen.strokeStyle = sunken; // a cross: colour is not the only sign
        pen.lineWidth = 1.5;
        pen.beginPath();
        const [middle, r] = [y + (tall - gap) / 2, tall > 10 ? 3 : 2];
        for (const way of [r, -r]) pen.moveTo(left + 3, middle - way), pen.lineTo(left + 3 + 2 * r, middle + way);
        pen.stroke();
      }
    }
  });
  if (chosen) {
    const [at, [start, end]] = chosen;
    pen.strokeStyle = ink;
    pen.lineWidth = 2;
    const left = Math.max(1, x(start));
    pen.strokeRect(left, at * tall - 1, Math.max(3, Math.min(width - 1, x(end ?? lanes.to_s)) - left), tall - gap + 2);
  }
  pen.fillStyle = soft;
  pen.font = `12px ${getComputedStyle(canvas).fontFamily}`;
  const span = lanes.to_s - lanes.from_s;
  const step = width < 500 ? 10 : 5;
  for (let back = step; back < span; back += step) {
    pen.textAlign = "center";
    pen.fillText(`${back} s ago`, x(lanes.to_s - back), height - 5);
  }
  pen.textAlign = "right";
  pen.fillText("now", width, height - 5);
}

const Tip = ({ lanes, chosen, place }) => {
  const [at, [start, end, kind, outcome, many]] = chosen;
  const row = lanes.rows[at];
  const long = duration((end ?? lanes.to_s) - start);
  const what = many > 1 ? `${count(many)} runs in ${long}` : end === null ? `running for ${long}` : `took ${long}`;
  return html`<div class="tip" style=${place}>
    <code>${lanes.functions[kind]}</code>
    ${what}${outcome ? `, ${ENDS[outcome]}` : ""}<br />${row.node_name || "this host"}, pid ${row.pid}, started ${clock(start)}
  </div>`;
};

export function Lanes({ lanes }) {
  const [canvas, frame] = [useRef(), useRef()];
  const [chosen, choose] = useState(null); // [row, run]
  const [theme, turn] = useState(0);
  useEffect(() => {
    const again = () => turn((number) => number + 1);
    const watch = new ResizeObserver(again);
    watch.observe(canvas.current);
    const dark = matchMedia("(prefers-color-scheme: dark)");
    dark.addEventListener("change", again);
    addEventListener("themechange", again);
    document.fonts?.ready.then(again);
    return () => {
      watch.disconnect();
      dark.removeEventListener("change", again);
      removeEventListener("themechange", again);
    };
  }, []);
  useEffect(() => draw(canvas.current, lanes, chosen), [lanes, chosen, theme]);

  const tall = heightOf(lanes.rows.length);
  const find = (event) => {
    const box = canvas.current.getBoundingClientRect();
    const at = Math.floor((event.clientY - box.top) / tall);
    const second = (lanes.to_s - lanes.from_s) / box.width;
    const time = lanes.from_s + (event.clientX - box.left) * second;
    const near = (run) => run[0] - 2 * second <= time && time <= (run[1] ?? lanes.to_s) + 2 * second;
    const found = lanes.rows[at]?.runs.filter(near) ?? [];
    choose(found.length ? [at, found.find((run) => run[3]) ?? found.at(-1)] : null);
  };
  const open = () => chosen && (location.hash = link("task", { id: chosen[1][5] }));
  const walk = (event) => {
    if (event.key === "Enter") return open();
    if (event.key === "Escape") return choose(null);
    const [down, right] = [
      { ArrowDown: 1, ArrowUp: -1 }[event.key] ?? 0,
      { ArrowRight: 1, ArrowLeft: -1 }[event.key] ?? 0,
    ];
    if (!down && !right) return;
    event.preventDefault();
    const at = Math.min(lanes.rows.length - 1, Math.max(0, (chosen ? chosen[0] : 0) + down));
    const runs = lanes.rows[at].runs;
    const here = chosen ? chosen[1][0] : lanes.to_s;
    const now = runs.findLastIndex((run) => run[0] <= here);
    const next = runs[Math.min(runs.length - 1, Math.max(0, now + right))];
    choose(next ? [at, next] : null);
  };
  let place = null;
  if (chosen && canvas.current && frame.current) {
    const [box, outer] = [canvas.current.getBoundingClientRect(), frame.current.getBoundingClientRect()];
    const share = (Math.max(chosen[1][0], lanes.from_s) - lanes.from_s) / (lanes.to_s - lanes.from_s);
    const left = box.left - outer.left + share * box.width;
    const top = (chosen[0] + 1) * tall + 8;
    place = share > 0.6 ? { right: `${Math.max(0, outer.width - left - 60)}px`, top: `${top}px` } : { left: `${left}px`, top: `${top}px` };
  }
  const hosts = [];
  for (const row of lanes.rows) {
    if (hosts.at(-1)?.node === row.node) hosts.at(-1).rows += 1;
    else hosts.push({ node: row.node, name: row.node_name, rows: 1 });
  }
  const label = `${lanes.rows.length} workers in the last 30 seconds. Arrow keys select a run, and Enter opens it.`;
  return html`<div class="lanes" ref=${frame}>
    <ol>
      ${hosts.map((host) => html`<li style=${{ height: `${host.rows * tall}px` }} title=${host.name}>${host.name}</li>`)}
    </ol>
    <div>
      <i class="hidden"></i>
      <canvas ref=${canvas} tabindex="0" role="img" aria-label=${label} onPointerMove=${find} onPointerLeave=${() => choose(null)}
        onClick=${open} onKeyDown=${walk} onBlur=${() => choose(null)}></canvas>
    </div>
    ${place && html`<${Tip} lanes=${lanes} chosen=${chosen} place=${place} />`}
    <span class="hidden" aria-live="polite">
      ${chosen && `${lanes.functions[chosen[1][2]]}, ${duration((chosen[1][1] ?? lanes.to_s) - chosen[1][0])}`}
    </span>
  </div>`;
}
